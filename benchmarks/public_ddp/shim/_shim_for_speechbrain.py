"""Fits SpeechBrain's template to a CPU, and scores its checkpoint."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from _shim_pace import pace
from _shim_patching import after_import, wrap
from _shim_sync_norm import allow_sync_norm


def _load_without_cache(plain: Any, *args: Any, **options: Any) -> Any:
    """The code that fills the cache names "cuda". With the cache, nothing is augmented either."""
    settings = plain(*args, **options)
    del settings["feats_cache_dir"], settings["wav_augment"]
    return settings


def _skip_resampling(module: Any) -> None:
    """Only the unused augmentation resamples, and its filters take ten seconds to build."""
    wrap(module.Resample, "__init__", lambda plain, resampler, **_: plain(resampler))


def prepare() -> None:
    after_import("speechbrain.augment.time_domain", _skip_resampling)
    after_import("torch", allow_sync_norm)
    after_import("hyperpyyaml", lambda x: wrap(x, "load_hyperpyyaml", _load_without_cache))
    after_import("custom_model", lambda module: pace(module.Xvector))


def score(folder: str) -> Any:
    import speechbrain
    import torch
    from hyperpyyaml import load_hyperpyyaml

    results = Path("results/speaker_id/1986")
    modules = load_hyperpyyaml((results / "hyperparams.yaml").read_text("utf-8"))["modules"]
    for name in ("embedding_model", "classifier"):
        modules[name].load_state_dict(torch.load(f"{folder}/{name}.ckpt"))
        modules[name].eval()
    encoder = speechbrain.dataio.encoder.CategoricalEncoder.from_saved(
        results / "save/label_encoder.txt"
    )
    files = sorted(Path("data/val").glob("*/0/*.flac"))
    labels = encoder.encode_sequence_torch([file.parents[1].name for file in files])
    sounds = torch.stack([speechbrain.dataio.dataio.read_audio(str(file)) for file in files])
    lengths = torch.ones(len(files))
    features = modules["mean_var_norm"](modules["compute_features"](sounds), lengths)
    scores = modules["classifier"](modules["embedding_model"](features, lengths))
    return 100 * (scores[:, 0].argmax(1) == labels).float().mean()
