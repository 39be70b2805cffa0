"""Patches come off again in any order, are all in the registry, and never fail in silence."""

import glob
import importlib.util
import os
import pkgutil
import re
import sys
import types
import weakref
from pathlib import Path

import pytest
import torch

import thinwire
from thinwire._base import patches
from thinwire._base.patching import patch, patch_everywhere, substitute, this_thread
from thinwire.errors import InputError

SOURCES = {path: path.read_text() for path in Path(thinwire.__file__).parent.rglob("*.py")}


class Base:
    def inherited(self, x):
        return [x]


class Thing(Base):
    @classmethod
    def named(cls):
        return cls.__name__

    @staticmethod
    def double(x):
        return 2 * x


@pytest.fixture(autouse=True)
def lib(monkeypatch):
    """A library with rows of its own."""
    module = types.ModuleType("lib")
    vars(module).update(__version__="1.2", Thing=Thing, save=lambda x: x)
    monkeypatch.setitem(sys.modules, "lib", module)
    rows = [
        patches.Row("lib.Thing", "inherited named double raises", "to count"),
        patches.Row("lib.Thing", "warns", "to count", "warn"),
        patches.Row("lib", "save gone", "to watch files", "warn"),
    ]
    for row in rows:
        for target in row.targets:
            monkeypatch.setitem(patches._by_target, target, row)
    return module


@pytest.mark.parametrize("first", [0, 1])
def test_patches_are_undone_in_any_order(first):
    before, scaler = torch.GradScaler.scale, torch.GradScaler("cpu", enabled=False)
    undo = [
        patch("torch.GradScaler.scale", lambda plain, *args, n=n: [*plain(*args), n])
        for n in range(2)
    ]
    assert scaler.scale([]) == [0, 1]
    undo[first]()
    assert scaler.scale([]) == [1 - first]
    undo[1 - first]()
    assert torch.GradScaler.scale is before


@pytest.mark.parametrize("first", [0, 1])
def test_values_on_one_object_are_undone_in_any_order_and_leave_its_class_alone(first):
    thing = Thing()
    undo = [substitute("lib.Thing.inherited", lambda x, n=n: n, on=thing) for n in range(2)]
    assert (thing.inherited(5), Thing().inherited(5)) == (1, [5])
    undo[first]()
    undo[1 - first]()
    assert vars(thing) == {}


def test_a_patch_that_another_library_has_wrapped_stays_and_passes_calls_on():
    thing = Thing()
    undo = patch("lib.Thing.inherited", lambda plain, x: plain(-x), on=thing)
    ours = thing.inherited
    thing.inherited = lambda x: ["theirs", *ours(x)]
    undo()
    assert thing.inherited(1) == ["theirs", 1]


def test_class_methods_static_methods_and_inherited_methods_keep_their_kind():
    before = dict(vars(Thing))
    child = type("Child", (Thing,), {})()
    with (
        patch("lib.Thing.named", lambda plain, cls: plain(cls).upper()),
        patch("lib.Thing.double", lambda plain, x: plain(x) + 1),
        patch("lib.Thing.inherited", lambda plain, self, x: plain(self, x) * 2),
    ):
        assert (child.named(), child.double(3), child.inherited(1)) == ("CHILD", 7, [1, 1])
    assert dict(vars(Thing)) == before


def test_a_lasting_patch_keeps_no_object_alive():
    thing = Thing()
    substitute("lib.Thing.double", abs, on=thing)
    reference = weakref.ref(thing)
    del thing
    assert reference() is None


def test_a_patch_that_cannot_be_applied_says_what_is_lost():
    with pytest.raises(InputError, match=r"lib 1\.2 has no lib\.Thing\.raises, .* to count"):
        patch("lib.Thing.raises", print)
    with pytest.raises(InputError, match=r"no lib\.Thing\.double with the expected arguments"):
        patch("lib.Thing.double", print, needs="x y")
    with pytest.warns(UserWarning, match=r"no lib\.Thing\.warns"):
        substitute("lib.Thing.warns", 1)()
    with pytest.warns(UserWarning, match=r"no lib\.gone, .* to watch files"):
        patch_everywhere("lib", ["gone"], print)()
    assert not hasattr(Thing, "warns")


def test_a_function_is_also_patched_where_it_was_imported_by_name(lib, monkeypatch):
    script = types.ModuleType("script")
    script.keep = plain = lib.save
    monkeypatch.setitem(sys.modules, "script", script)
    undo = patch_everywhere("lib", ["save"], lambda name, plain, x: (name, plain(x)))
    assert script.keep(1) == lib.save(1) == ("save", 1)
    undo()
    assert script.keep is lib.save is plain


def test_a_module_that_is_loaded_later_or_has_grown_is_searched_too(lib, monkeypatch):
    early, late = types.ModuleType("early"), types.ModuleType("late")
    monkeypatch.setitem(sys.modules, "early", early)
    patch_everywhere("lib", ["save"], print)()
    early.keep = lib.save = plain = lambda x: x
    undo = patch_everywhere("lib", ["save"], lambda name, plain, x: name)
    assert early.keep(1) == "save"
    late.keep = lib.save
    monkeypatch.setitem(sys.modules, "late", late)
    undo()
    assert early.keep is late.keep is plain


def test_path_glob_lists_by_the_patched_function(tmp_path, monkeypatch):
    if sys.version_info[:2] == (3, 13):
        listing = tmp_path.rglob
    else:  # only 3.13 keeps the function
        kept = type("_StringGlobber", (), {"scandir": staticmethod(os.scandir)})
        monkeypatch.setattr(glob, "_StringGlobber", kept, raising=False)
        listing = lambda _: kept.scandir(tmp_path)  # noqa: E731
    seen = []
    with patch("os.scandir", lambda plain, path: seen.append(Path(path)) or plain(path)):
        assert list(listing("*")) == []
    assert tmp_path in seen


def test_only_what_the_registry_lists_is_patched():
    with pytest.raises(AssertionError, match="not in the registry"):
        patch("torch.linspace", print)


def test_no_file_patches_in_another_way():
    libraries = "torch|dist|c10d|parallel|transformers|accelerate|module"
    other = re.compile(
        rf"unittest|setattr\(({libraries})\b"
        r"|^ *(torch|dist|transformers|accelerate|module\.[A-Z]\w*|[A-Z][a-z]\w*|cls)"
        r"(\.\w+)*\.(__init__|__post_init__|__call__|__iter__|from_pretrained|save_pretrained"
        r"|train|fit|step) = "
        r"|^ *(torch|dist)(\.\w+)+ = ",
        re.M,
    )
    assert [path.name for path, text in SOURCES.items() if other.search(text)] == []


@pytest.mark.slow
def test_the_pinned_releases_have_every_name_of_the_registry():
    import thinwire.hosts._share.overlay
    import thinwire.hosts._share.quiet
    import thinwire.integrations.transformers  # noqa: F401

    on_objects = {
        "PartialState.process_index",
        "BatchSamplerShard.batch_sampler",
        "BatchSamplerShard.num_processes",
        "BatchSamplerShard.process_index",
        "DistributedDataParallel.reducer",
        "DistributedDataParallel.logger",
        "Optimizer.train",
        "Optimizer.eval",
        "run.log",
        "_StringGlobber.scandir",
        "_StringGlobber.lstat",
        "Trainer.gather_function",
        "Trainer.preprocess_logits_for_metrics",
    }
    missing = []
    for row in (row for rows in patches.REGISTRY.values() for row in rows):
        if row.if_missing == "skip" and not importlib.util.find_spec(row.owner.partition(".")[0]):
            continue  # a tracker that only a user's script would import
        for target in row.targets:
            if ".".join(target.split(".")[-2:]) not in on_objects:
                owner = pkgutil.resolve_name(row.owner)
                missing += [target] * (not hasattr(owner, target.rpartition(".")[2]))
    of_other_releases = (".upload_large_folder", "torch.jit.load", "torch.jit.save")
    assert [name for name in missing if not name.endswith(of_other_releases)] == []


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_is_another_caller():
    if not (child := os.fork()):
        os._exit(this_thread()[0] != os.getpid())
    assert os.waitpid(child, 0)[1] == 0
