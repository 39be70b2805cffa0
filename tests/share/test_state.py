"""A reading of a model builds on the one before, and must notice all that a first one would."""

import gc
import random
import weakref
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from thinwire.share._script import flat, marks, modules, reading, snapshot
from thinwire.share._script.marks import differences, name_of
from thinwire.share._script.state import State, postpone_full_collections, structure_of


def script():
    code = """
FACTOR = 1.0
class Settings:
    margin = 0.5
def make(shift):
    def scaled(x, low=[0.0]):
        return FACTOR * x + shift + Settings.margin + LATER
    return scaled
"""
    exec(code, names := {"__name__": "__main__"})
    return names["make"](2.0)


def network(layers=40):
    net = nn.Sequential(*(nn.Sequential(nn.Linear(2, 2), nn.Dropout(0.5)) for _ in range(layers)))
    for block in net:
        block.scaling = {"default": 1}
        block.merged = []
        block.cache = {}
        block.sizes = (3, 3)
        block.options = {"map": {"": 0}}
        block.register_buffer("count", torch.zeros(3))
    net[1].scaling = net[0].scaling
    net[2].settings = net[3].settings = SimpleNamespace(margin=0.5)
    net[4].frozen = nn.Parameter(torch.ones(200, 200), requires_grad=False)
    net[5].scores = [float(number) for number in range(3000)]
    net[5].by_name = {number: float(number) for number in range(3000)}
    net[5].histories = [[0.5] for _ in range(300)]
    net[5].rows = [[0.5] for _ in range(3000)]
    net[5].features = [torch.zeros(2) for _ in range(300)]
    net[6].teachers = [nn.Sequential(nn.Dropout(0.1))]
    net[7].table = np.zeros(3)
    net[7].chance = random.Random(0)
    net[7].turned = torch.zeros(2, 3).T
    net[7].parts = [torch.zeros(2)]
    net[8].scaled = script()
    return net


CHANGES = {
    "net[30][1].p = 0.25": "30.1.p",
    "net[30][1].inplace = 0": "30.1.inplace",
    "net[30][1].p = torch.tensor(0.5)": "30.1.p",
    "net[30][1].p = np.float64(0.5)": "30.1.p",
    "net[30][1].training = False": "30.1.training",
    "net[30][1].new = 1": "30.1.new",
    "del net[30][1].p": "30.1.p",
    "net[30][1].q = vars(net[30][1]).pop('p')": "30.1.q 30.1.p",
    "net[30].scaling['default'] = 1.0": "30.scaling.default",
    "net[30].scaling = {'default': 2}": "30.scaling.default",
    "net[30].cache['x'] = torch.ones(1)": "30.cache.x",
    "net[30].merged.append('default')": "30.merged",
    "net[30].sizes = (3, 4)": "30.sizes",
    "net[30].options['map'][''] = 1": "30.options.map",
    "net[30].count[1] = 1": "30.count",
    "net[30].count = torch.zeros(4)": "30.count",
    "net[1].scaling['default'] = 2": "0.scaling.default",
    "net[0].scaling = net[39].scaling": "1.scaling.default 39.scaling.default",
    "net[3].settings.margin = 1": "2.settings.margin",
    "net[4].frozen.data.mul_(2)": "4.frozen",
    "net[4].frozen[7, 7] = 0": "4.frozen",
    "net[5].scores[2000] = -1.0": "5.scores",
    "net[5].scores[2000] = torch.zeros(2)": "5.scores",
    "net[5].by_name[2000] = -1.0": "5.by_name",
    "net[5].histories[200][0] = 0.25": "5.histories",
    "net[5].rows[2000].append(0.25)": "5.rows",
    "net[5].features[200] = torch.zeros(2)": "5.features",
    "net[6].teachers[0][0].p = 0.2": "module 6.teachers.0>.0.p",
    "net[30][0].bias.requires_grad_(False)": "30.0.bias",
    "net[30][0].bias.scale = 2": "30.0.bias.scale",
    "net[30][0].register_forward_hook(print)": "30.0.hooks",
    "net[30][1] = nn.Dropout(0.75)": "30.1.p",
    "net[30].kept = [net[30][1]]; net[30][1] = nn.Dropout(0.75)": "30.1.p",
    "net[30].append(nn.Identity())": "30.2.training",
    "net[30].count.data = torch.ones(3)": "30.count",
    "net[30].count.data[1] = 1": "30.count",
    "net[30].count = None": "30.count",
    "net[30][1].p = object()": "30.1.p",
    "net[30][1].p = [torch.ones(1)]": "30.1.p 30.1.p.0",
    "net[30][1].__dict__ = vars(net[30][1]) | {'p': 0.25}": "30.1.p",
    "net[4].frozen.requires_grad_()": "4.frozen",
    "net[7].table[1] = 1": "7.table",
    "net[7].chance.random()": "7.chance",
    "net[7].turned.data[1] = 1": "7.turned",
    "net[7].parts[0].data += 1": "7.parts.0",
    "net[7].parts.append(torch.zeros(2))": "7.parts 7.parts.1",
    "net[8].scaled.__globals__['FACTOR'] = 2.0": "FACTOR",
    "net[8].scaled.__globals__['LATER'] = 2.0": "LATER",
    "net[8].scaled.__globals__['Settings'].margin = 1": "Settings.margin",
    "net[8].scaled.__closure__[0].cell_contents = 3.0": "8.scaled: shift",
    "net[8].scaled.__defaults__[0][0] = 1.0": "8.scaled.scaled: defaults.0",
    "net[8].scaled.calls = 1": "8.scaled.scaled.calls",
    "del net[30][1]": "30.1.training 30.1.p 30.1.inplace",
    "net[30][1].inner = nn.Identity()": "30.1.inner.training",
}


@pytest.mark.parametrize("is_held", [True, False, "without versions"])
@pytest.mark.parametrize("code", CHANGES)
def test_a_later_reading_notices_a_change_as_a_first_one_does(code, is_held, monkeypatch):
    if is_held == "without versions":
        monkeypatch.setattr(snapshot, "dict_version", None)
    net = network()
    held = [State({"": net}).again()]
    before = held[0].marks
    if not is_held:
        held.clear()
    exec(code)
    later = State({"": net})
    changed = [name_of(path) for path in differences(before, later.marks)]
    if "kept" in code or "teachers" in code:
        assert CHANGES[code] in changed
    else:
        assert " ".join(changed) == CHANGES[code]
    assert not later.changes()
    reading._memos.clear()
    modules._layouts.clear()
    first = State({"": net})
    assert not differences(later.marks, first.marks)
    assert later.frozen.keys() == first.frozen.keys()
    assert later.modules == dict(net.named_modules())
    assert later.structure == structure_of(net)
    assert later.trained.keys() == first.trained.keys()
    assert later.objects.keys() == first.objects.keys()
    assert all(later.objects[path] is value for path, value in first.objects.items())


def test_switches_and_tensors_that_change_in_each_step_need_no_walk(monkeypatch):
    net = network()
    held = State({"": net})
    for step in range(1, 6):
        if step == 4:
            monkeypatch.setattr(State, "_read", None)
        net[30][1].p = step / 10
        net[30].merged = [step]
        net[30].count = torch.full((3,), step)
        net[31].count += 1
        held, before = held.again(), held
        changed = sorted(map(name_of, before.changes(held)))
        assert changed == ["30.1.p", "30.count", "30.merged", "31.count"]
    assert before.restore() == []
    assert (net[30].merged, int(net[30].count[0]), int(net[31].count[0])) == ([4], 4, 4)


def test_a_held_reading_serves_after_any_number_of_dropped_ones(monkeypatch):
    held = State({"": network()})
    monkeypatch.setattr(State, "_read", None)
    for _ in range(20):
        assert not held.changes()


def test_an_update_that_meets_new_objects_leaves_the_earlier_reading_as_it_was():
    net = network()
    held = State({"": net})
    sizes = {name: len(x) for name, x in vars(held).items() if isinstance(x, dict | set | list)}
    net[30][1].p = [nn.Linear(2, 2)]
    for _ in range(2):
        assert len(held.again().frozen) == len(held.frozen) + 2
    assert sizes == {name: len(getattr(held, name)) for name in sizes}


def test_an_update_compares_only_the_tables_that_were_written_to(monkeypatch):
    counts = []
    compared = []
    differ = snapshot._differ
    copied_to = marks.Kept.copied_to
    monkeypatch.setattr(snapshot, "_differ", lambda *x: compared.append(1) or differ(*x))
    monkeypatch.setattr(marks.Kept, "copied_to", lambda *x: compared.append(1) or copied_to(*x))
    for layers in (40, 80):
        net = network(layers)
        for block in net[9:]:
            del block.options  # whose inner dict has a digest
        before = State({"": net})
        compared.clear()
        net[30][1].p = 0.25
        assert list(before.changes()) == [("30.1", "p")]
        counts.append(len(compared))
    assert counts[0] == counts[1]


def test_a_tensor_of_a_type_that_torch_cannot_join_is_followed_too():
    net = network()
    for block in net[:2]:
        block.register_buffer("packed", torch.zeros(4, dtype=torch.uint8).view(torch.bits8))
    before = State({"": net})
    net[1].packed.data.view(torch.uint8)[2] = 1
    assert list(before.changes()) == [("1", "packed")]


@pytest.mark.parametrize("code", [x for x in CHANGES if "merged" in x or "scores" in x])
def test_a_list_is_put_back_from_a_later_reading(code):
    net = network()
    before = State({"": net}).again()
    exec(code)
    assert before.restore() == []
    assert not before.changes()
    assert (net[30].merged, net[5].scores[2000]) == ([], 2000)


def test_what_has_not_changed_is_neither_walked_nor_hashed_again(monkeypatch):
    net = network(layers=100)
    del net[5].features
    before = State({"": net})
    net[99][1].p = torch.device("cpu")
    hashed, marked = [], []
    plain = flat.FlatAttributes._add
    monkeypatch.setattr(flat.FlatAttributes, "_add", lambda *x: marked.append(1) or plain(*x))
    monkeypatch.setattr(marks, "hash", lambda x: hashed.append(len(x)) or hash(x), raising=False)
    monkeypatch.setattr(modules, "_is_whole_tree", None)
    assert list(before.changes()) == [("99.1", "p")]
    assert len(marked) <= 256
    assert max(hashed) < 10


def test_the_structure_changes_with_a_class_a_name_and_a_shape():
    net = network()
    structures = [structure_of(net)]
    net[3][1].__class__ = nn.AlphaDropout
    structures.append(structure_of(net))
    net[3]._modules["other"] = net[3]._modules.pop("1")
    structures.append(structure_of(net))
    net[3][0].bias.data = torch.zeros(3)
    structures.append(structure_of(net))
    assert len(set(structures)) == 4


def test_readings_keep_neither_a_model_nor_its_tensors_alive():
    net = network()
    net[7].owners = [net] * 300
    kept = State({"": net}).again().marks
    tensors = [weakref.ref(x) for x in (net[5].features[0], net[4].frozen.untyped_storage())]
    net[5].features.clear()
    del net[4].frozen
    assert [reference() for reference in tensors] == [None, None]
    reference = weakref.ref(net)
    del net
    gc.collect()
    assert kept
    assert reference() is None


@pytest.mark.parametrize(("given", "expected"), [(10, 300), (25, 25)])
def test_full_collections_are_postponed_unless_the_script_has_chosen_a_threshold(given, expected):
    usual = gc.get_threshold()
    try:
        gc.set_threshold(700, 10, given)
        postpone_full_collections()
        postpone_full_collections()
        assert gc.get_threshold() == (700, 10, expected)
    finally:
        gc.set_threshold(*usual)
