"""Stands in for the download of PCQM4Mv2, and for RDKit."""

from __future__ import annotations

import gzip
import importlib
from pathlib import Path
from typing import Any

from _shim_pace import SETTINGS, pace
from _shim_patching import add_module, after_import
from _shim_programs import _load_as_older_torch
from _shim_stopping import end_at_ctrl_c

ATOMS = "CNOF"


def chain(smiles: str) -> dict[str, Any]:
    """The last feature marks a graph's first atom, so that the graphs of a batch can be counted."""
    import numpy as np

    atoms = np.zeros((len(smiles), 9), int)
    atoms[:, 0] = [ATOMS.index(atom) for atom in smiles]
    atoms[0, -1] = 1
    bonds = np.stack([np.arange(len(smiles) - 1), np.arange(1, len(smiles))])
    return {
        "node_feat": atoms,
        "num_nodes": len(atoms),
        "edge_index": np.concatenate([bonds, bonds[::-1]], 1),
        "edge_feat": np.zeros((2 * bonds.shape[1], 3), int),
    }


def _download(dataset: Any) -> None:
    import numpy as np
    import torch

    rng = np.random.default_rng(0)
    counts = {"train": SETTINGS["num_samples"], "valid": 64, "held-out": 512}
    counts |= {"test-dev": 1, "test-challenge": 1}
    rows = []
    splits = {}
    for split, count in counts.items():
        splits[split] = len(rows) + np.arange(count)
        for _ in range(count):
            smiles = "".join(rng.choice(list(ATOMS), rng.integers(4, 12)))
            gap = smiles.count("C") + smiles.count("NO") + rng.uniform(0, 0.5)
            rows.append(f"{smiles},{'' if split.startswith('test') else gap}\n")
    text = "smiles,homolumogap\n" + "".join(rows)
    Path(dataset.raw_paths[0]).write_bytes(gzip.compress(text.encode()))
    torch.save(splits, Path(dataset.root, "split_dict.pt"))
    Path(dataset.root, "RELEASE_v1.txt").touch()


def _replace_download(module: Any) -> None:
    module.PygPCQM4Mv2Dataset.download = _download


def _pace(encoders: Any) -> None:
    pace(encoders.AtomEncoder, count=lambda atoms: int(atoms[:, -1].sum()))


def _restore_script(torch: Any) -> None:
    torch.jit.script = lambda function: function


def _leave_type_hints(inspector: Any) -> None:
    """It evaluates them by a private function that has changed in Python 3.15."""
    inspector.eval_type = lambda hint, _: hint


def prepare() -> None:
    end_at_ctrl_c()
    _load_as_older_torch()
    after_import("torch", _restore_script)
    after_import("torch_geometric.inspector", _leave_type_hints)
    add_module("ogb.utils.mol", smiles2graph=chain)
    # It would import scikit-learn for the metrics of other data sets.
    add_module("ogb.graphproppred.evaluate", Evaluator=None)
    after_import("ogb.lsc.pcqm4mv2_pyg", _replace_download)
    after_import("ogb.graphproppred.mol_encoder", _pace)


def score(file: str) -> Any:
    from _shim_scores import _loaded

    example = importlib.import_module("pcqm4m_ogb")
    model = _loaded(example.GNN(num_layers=2, emb_dim=16), file, "model_state_dict", "module.")
    dataset = example.PygPCQM4Mv2Dataset()
    graphs = dataset[dataset.get_idx_split()["held-out"]]
    batch = next(iter(example.DataLoader(graphs, len(graphs))))
    return (model(batch).view(-1) - batch.y).abs().mean()
