#!/bin/bash
# tools/wine.sh FOLDER [COMMAND]: set up Windows' own builds of Python, torch and the pinned packages under Wine.
#
# Then `FOLDER/python ARGUMENTS` is Windows' Python, with this checkout installed in it. Wine 8 needs
# pipes as its standard streams, not files. `make test-windows` calls this script. It takes 3 GB.
#
# COMMAND runs with THINWIRE_WINE=FOLDER, in namespaces without a route out. Its end ends Wine too.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
python=${PYTHON:-python3}
for program in wine x86_64-w64-mingw32-ld micromamba unshare ip; do
    command -v $program >/dev/null && continue
    echo "$program is missing. On Debian and Ubuntu: apt-get install --no-install-recommends" \
        "wine wine64 binutils-mingw-w64-x86-64 iproute2. micromamba: https://mamba.readthedocs.io" >&2
    exit 2
done
here=$PWD
mkdir -p "$1" && cd "$1" && shift

# conda-forge has no Python 3.15 for Windows yet.
[ -e py/python.exe ] || micromamba create -y -q -p "$PWD/py" --platform win-64 -c conda-forge python=3.14

# pip reads markers as for Linux, so it gets the whole list and resolves nothing.
not_needed='uvloop|amdsmi|zeus|nvidia-ml-py|bitsandbytes|schedulefree|pyright|nodeenv|ruff|uv|tensorboard.*'
{ cat "$root"/requirements{,-dev}.txt | grep -E '^[a-z]' | grep -Ev "^($not_needed)=="; echo colorama; } > wanted.txt
if ! cmp -s wanted.txt installed.txt; then
    touch installed.txt
    grep -vxFf installed.txt wanted.txt > missing.txt || true
    "$python" -m pip install -q --upgrade --no-compile --no-deps --only-binary=:all: \
        --target py/Lib/site-packages --platform win_amd64 --python-version 3.14 -r missing.txt
    cp wanted.txt installed.txt
fi
echo "Z:$root/src" > py/Lib/site-packages/thinwire.pth

# Extensions written in Rust (safetensors, tokenizers) need ProcessPrng, which Wine 8 lacks.
cat > prng.s <<'END'
.text
.globl ProcessPrng
ProcessPrng: sub $40,%rsp; call *__imp_SystemFunction036(%rip); movzbl %al,%eax; add $40,%rsp; ret
END
printf 'LIBRARY advapi32.dll\nEXPORTS\nSystemFunction036\n' > advapi.def
x86_64-w64-mingw32-dlltool -d advapi.def -l advapi.a
x86_64-w64-mingw32-as prng.s -o prng.o
x86_64-w64-mingw32-ld --shared -e 0 --export-all-symbols prng.o advapi.a -o py/bcryptprimitives.dll

# Windows' own C runtime, which Python's package brings, has functions that Wine's lacks.
# OpenMP must not ask Wine for NUMA nodes.
cat > env <<END
export WINEPREFIX='$PWD/prefix' WINEDEBUG=-all KMP_AFFINITY=disabled WINEPATH='Z:$PWD/py;Z:$PWD/py/Library/bin'
export WINEDLLOVERRIDES='mscoree,mshtml,winedbg.exe=;ucrtbase,msvcp140,vcruntime140,vcruntime140_1=n,b'
END
printf '#!/bin/bash\n. %q\nexec wine %q "$@"\n' "$PWD/env" "$PWD/py/python.exe" > python
chmod +x python

# Without a network: Wine would offer to download Mono and Gecko.
. ./env
[ -d prefix ] || unshare -rn sh -c 'wine winecfg -v win10; wineserver -w' </dev/null >/dev/null 2>&1

[ $# -gt 0 ] || exit 0
export THINWIRE_WINE=$PWD
cd "$here"
# The server makes Wine's sockets, so it must start inside. It stays, or each program would wait for it.
exec unshare --map-root-user --net --pid --fork --kill-child --mount-proc bash -ec '
    ip link set lo up
    ip link add pc0 type veth peer name pc1
    ip address add 10.77.0.1/24 dev pc0
    ip link set pc0 up && ip link set pc1 up
    export LC_ALL=C.UTF-8
    { wineserver -p && wine wineboot; } </dev/null >/dev/null 2>&1
    code=0 && "$@" || code=$?
    wineserver -k || true
    exit $code' bash "$@"
