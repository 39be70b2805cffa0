"""The launchers have the kernels compiled while the hosts wait, and only once."""

import os

import pytest
from pcs import survivors, with_word

from thinwire._base import compiled
from thinwire.compress import _native


def test_the_note_holds_until_a_kernel_or_the_cache_changes(tmp_path, monkeypatch):
    monkeypatch.setenv("NUMBA_CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.setattr(compiled, "_FOLDER", tmp_path)
    monkeypatch.setattr(_native, "load_kernels", lambda _: None)
    monkeypatch.setattr(_native, "kernels", lambda: None)
    (source := tmp_path / "_numba.py").touch()
    assert not compiled.are_compiled()
    _native.load_all()
    assert compiled.are_compiled()
    os.utime(source, (1, 1))
    assert not compiled.are_compiled()
    _native.load_all()
    monkeypatch.setenv("NUMBA_CACHE_DIR", str(tmp_path / "other"))
    assert not compiled.are_compiled()


@pytest.mark.distributed
@pytest.mark.parametrize("is_compiled", [False, True])
def test_waiting_hosts_compile_unless_that_is_done(pc, tmp_path, monkeypatch, is_compiled):
    monkeypatch.setenv("NUMBA_CACHE_DIR", str(tmp_path / "cache"))
    if is_compiled:
        compiled.note_compiled()
    a, b = pc("a"), pc("b")
    a.write({"t.py": ""})
    b.join(a.host("t.py", hosts=3)).wait_for("waiting for 1 more machine")
    compilers = [with_word(machine.descendants(), "load_all") for machine in (a, b)]
    assert list(map(len, compilers)) == [not is_compiled] * 2
    assert all(found[0].nice() != 0 for found in compilers if found)
    for machine in (a, b):
        machine.process.terminate()
    assert survivors([*compilers[0], *compilers[1]]) == []
