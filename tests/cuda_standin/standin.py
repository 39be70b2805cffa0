"""Builds the stand-in for NVIDIA's GPUs, and runs a command and its children on it.

    python tests/cuda_standin/standin.py thinwire share --devices all train.py

Without a command it only builds. Exit code 77 means that this environment doesn't suit.
README.md in this folder says how the stand-in works. This file imports no torch until it is asked
to interpret Triton's kernels.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import hashlib
import importlib.util
import os
import platform
import runpy
import shutil
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

HERE = Path(__file__).parent
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "thinwire-cuda-standin")
COMPILER = os.environ.get("CXX", "g++")

# The stand-in uses torch's internal C++ interfaces, which change between releases.
TORCH, CUDA = "2.16", "13"
OLDEST_GCC = 12
# NVIDIA's wheel lacks the headers in crt/, which Triton's has.
HEADERS = (
    "nvidia/cu13/include",
    "nvidia/nccl/include",
    "triton/backends/nvidia/include",
    "torch/include",
)
FLAGS = ("-std=c++20", "-fPIC", "-fvisibility-inlines-hidden", "-DNDEBUG", "-Wall")
DRIVER = ("devices", "memory", "streams", "graphs", "launches", "libraries", "nccl")
OPERATORS = ("kernels", "formulas")


class Counts(NamedTuple):
    """What this process has asked of its GPUs so far. `opened` has a bit for each GPU."""

    launches: int
    waits: int
    bytes_to_gpu: int
    bytes_to_host: int
    opened: int


def counts() -> Counts:
    """Call it in a process that runs on the stand-in."""
    count = ctypes.CDLL(None).standin_count
    count.restype = ctypes.c_long
    return Counts(*map(count, range(len(Counts._fields))))


@contextlib.contextmanager
def paused(stream: Any) -> Iterator[None]:
    """What the block queues on this `torch.cuda.Stream` runs only after the block."""
    process = ctypes.CDLL(None)
    process.malloc.restype = ctypes.c_void_p
    semaphore = ctypes.c_void_p(process.malloc(64))  # never freed: the stream may read it later
    process.sem_init(semaphore, 0, 0)
    process.cudaLaunchHostFunc(ctypes.c_void_p(stream.cuda_stream), process.sem_wait, semaphore)
    try:
        yield
    finally:
        process.sem_post(semaphore)


def interpret_triton() -> None:
    """On the stand-in, let Triton's interpreter run TRL's kernels, unseen by torch's modes."""
    if not hasattr(ctypes.CDLL(None), "standin_count"):
        return
    import torch
    import triton.language as tl
    from triton.language.extra import libdevice
    from triton.runtime import interpreter

    if hasattr(interpreter._patch_lang, "cache_clear"):
        return
    plain = interpreter.GridExecutor.__call__
    # Each call within a kernel would patch the whole language again. Once a launch is enough.
    interpreter._patch_lang = functools.cache(interpreter._patch_lang)

    def launch(*args, **kwargs):
        interpreter._patch_lang.cache_clear()
        with torch._C.DisableTorchFunction(), torch._C._DisableTorchDispatch(), torch.no_grad():
            return plain(*args, **kwargs)

    interpreter.GridExecutor.__call__ = launch
    libdevice.expm1 = lambda x: tl.exp(x) - 1  # TRL needs it, and the interpreter has no libdevice


@functools.cache
def why_unavailable() -> str:
    """What this environment lacks for the stand-in, or ""."""
    if (sys.platform, platform.machine()) != ("linux", "x86_64"):
        return "the CUDA stand-in needs Linux on x86-64"
    torch = runpy.run_path(str(_site() / "torch/version.py"))
    version, cuda = torch["__version__"], torch["cuda"] or ""
    if not version.startswith(f"{TORCH}.") or not cuda.startswith(f"{CUDA}."):
        return f"the CUDA stand-in needs torch {TORCH} built for CUDA {CUDA}, not {version}"
    if missing := [folder for folder in HEADERS if not (_site() / folder).is_dir()]:
        return f"the CUDA stand-in needs {missing[0]}, which comes with PyPI's torch"
    if _compiler_version() < OLDEST_GCC:
        return f"the CUDA stand-in needs g++ {OLDEST_GCC} or newer; the variable CXX can name it"
    return ""


def variables() -> dict[str, str]:
    """Those that put a new process on the stand-in. The first call may compile for a minute."""
    folder = build()
    return {
        "LD_PRELOAD": _prepended("LD_PRELOAD", folder / "libcuda.so.1"),
        "LD_LIBRARY_PATH": _prepended("LD_LIBRARY_PATH", folder),
        "PYTORCH_KERNEL_CACHE_PATH": str(CACHE),
        "TRITON_INTERPRET": "1",
        # Each of these three would bring kernels for which nothing computes the values.
        "TORCH_CUDNN_V8_API_DISABLED": "1",
        "TORCH_DISABLE_NATIVE_JIT": "1",
        "USE_HUB_KERNELS": "0",
    }


@functools.cache
def build() -> Path:
    """The folder of the libraries. Each file of the cache is named by all that it was made of."""
    import fcntl  # Windows has none

    objects = {name: _object_file(name) for name in (*OPERATORS, *DRIVER)}
    folder = CACHE / _digest(*(file.name for file in objects.values()))
    if folder.exists():
        return folder
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "lock").open("wb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            with ThreadPoolExecutor(os.cpu_count()) as pool:
                list(pool.map(_compile, objects, objects.values()))
            _link(objects, folder)
    return folder


def _object_file(name: str) -> Path:
    sources = [HERE / f"{name}.cpp", *sorted(HERE.glob("*.h")), _site() / "torch/version.py"]
    texts = [file.read_text("utf-8") for file in sources]
    return CACHE / f"{name}-{_digest(*texts, *_flags(name), str(_compiler_version()))}.o"


def _flags(name: str) -> list[str]:
    # The formulas only call torch, so optimizing them would cost time and gain nothing.
    return [*FLAGS, "-O0" if name == "formulas" else "-O1"]


def _compile(name: str, target: Path) -> None:
    if not target.exists():
        includes = [f"-isystem{_site() / folder}" for folder in HEADERS]
        unfinished = target.with_suffix(".tmp")
        _call_compiler(*_flags(name), *includes, "-c", HERE / f"{name}.cpp", "-o", unfinished)
        unfinished.rename(target)


def _link(objects: dict[str, Path], folder: Path) -> None:
    unfinished = folder.with_suffix(".tmp")
    shutil.rmtree(unfinished, ignore_errors=True)
    unfinished.mkdir()
    driver = [objects[name] for name in DRIVER]
    _call_compiler(
        "-shared", *driver, "-Wl,-soname,libcuda.so.1", "-o", unfinished / "libcuda.so.1"
    )
    (unfinished / "libnvidia-ml.so.1").symlink_to("libcuda.so.1")
    operators = [objects[name] for name in OPERATORS]
    torch = [f"-L{_site() / 'torch/lib'}", "-lc10", "-lc10_cuda", "-ltorch_cpu"]
    _call_compiler("-shared", *operators, *torch, "-o", unfinished / "kernels.so")
    unfinished.rename(folder)


def _call_compiler(*arguments: str | Path) -> None:
    subprocess.run([COMPILER, *arguments], check=True)


@functools.cache
def _compiler_version() -> int:
    if not shutil.which(COMPILER):
        return 0
    return int(subprocess.check_output([COMPILER, "-dumpversion"], text=True).split(".")[0])


def _site() -> Path:
    return Path(importlib.util.find_spec("torch").origin).parents[1]


def _digest(*texts: str) -> str:
    return hashlib.sha256("\0".join(texts).encode()).hexdigest()[:16]


def _prepended(variable: str, path: Path) -> str:
    return os.pathsep.join(filter(None, [str(path), os.environ.get(variable)]))


if __name__ == "__main__":
    if reason := why_unavailable():
        print(f"skipped: {reason}", file=sys.stderr)
        sys.exit(77)
    os.environ.update(variables(), PATH=_prepended("PATH", Path(sys.executable).parent))
    if command := sys.argv[1:]:
        os.execvp(command[0], command)
