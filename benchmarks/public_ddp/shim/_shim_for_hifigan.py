"""HiFi-GAN with tiny critics, and with stand-ins for its libraries of sound and plots."""

from __future__ import annotations

import importlib
import json
from pathlib import Path
from typing import Any

from _shim_for_melotts import _bands
from _shim_pace import pace
from _shim_patching import add_module, after_import, wrap
from _shim_stopping import end_at_ctrl_c

WIDTH = 8


def _return_real_pairs(torch: Any) -> None:
    def stft(plain: Any, *args: Any, **options: Any) -> Any:
        if options.get("return_complex"):  # a mode of torch functions calls it once more
            return plain(*args, **options)
        return torch.view_as_real(plain(*args, **options, return_complex=True))

    wrap(torch, "stft", stft)


def _shrink_critics(models: Any) -> None:
    nn = models.nn

    def init_period(_: Any, net: Any, period: int) -> None:
        nn.Module.__init__(net)
        net.period = period
        net.convs = nn.ModuleList([models.weight_norm(nn.Conv2d(1, WIDTH, (5, 1), (3, 1)))])
        net.conv_post = models.weight_norm(nn.Conv2d(WIDTH, 1, (3, 1)))

    def init_scale(_: Any, net: Any, **__: Any) -> None:
        nn.Module.__init__(net)
        net.convs = nn.ModuleList([models.spectral_norm(nn.Conv1d(1, WIDTH, 15, 4))])
        net.conv_post = models.weight_norm(nn.Conv1d(WIDTH, 1, 3))

    def keep_first(plain: Any, net: Any) -> None:
        plain(net)
        del net.discriminators[1:]

    wrap(models.DiscriminatorP, "__init__", init_period)
    wrap(models.DiscriminatorS, "__init__", init_scale)
    wrap(models.MultiPeriodDiscriminator, "__init__", keep_first)
    wrap(models.MultiScaleDiscriminator, "__init__", keep_first)
    pace(models.Generator)


def _skip_plots(utils: Any) -> None:
    from torch.utils.tensorboard import SummaryWriter

    utils.plot_spectrogram = SummaryWriter.add_figure = lambda *_: None


def prepare() -> None:
    end_at_ctrl_c()
    after_import("torch", _return_real_pairs)
    after_import("models", _shrink_critics)
    after_import("utils", _skip_plots)
    add_module("librosa")
    add_module("librosa.util", normalize=lambda sound: sound / abs(sound).max())
    add_module("librosa.filters", mel=lambda _, n_fft, n_mels, *__: _bands(n_fft, n_mels))
    add_module("matplotlib", use=lambda _: None, pylab=None)
    add_module("matplotlib.pylab")


def score(file: str) -> Any:
    import torch

    sounds = importlib.import_module("meldataset")
    config = json.loads(Path("data/config.json").read_text("utf-8"))
    h = importlib.import_module("env").AttrDict(config)
    generator = importlib.import_module("models").Generator(h).eval()
    generator.load_state_dict(torch.load(file, map_location="cpu")["generator"])
    files = sorted(map(str, Path("data/wavs").glob("test*.wav")))
    sizes = (h.segment_size, h.n_fft, h.num_mels, h.hop_size, h.win_size, h.sampling_rate)
    dataset = sounds.MelDataset(files, *sizes, 0, None, n_cache_reuse=0)
    inputs, _, _, wanted = next(iter(torch.utils.data.DataLoader(dataset, len(dataset))))
    bands = (h.n_fft, h.num_mels, h.sampling_rate, h.hop_size, h.win_size, 0, None)
    return (sounds.mel_spectrogram(generator(inputs).squeeze(1), *bands) - wanted).abs().mean()
