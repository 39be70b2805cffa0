"""MeloTTS with few layers, and with stand-ins for its libraries of sound, text and plots."""

from __future__ import annotations

import importlib
import logging
import wave
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

from _shim_cuda import pretend_cuda
from _shim_pace import pace
from _shim_patching import add_module, after_import, wrap

WIDTH = 8


def _read_sound(file: str, **_: Any) -> tuple[Any, int]:
    import numpy as np

    with wave.open(file) as reader:
        samples = np.frombuffer(reader.readframes(reader.getnframes()), "<i2")
        return samples / 32768, reader.getframerate()


def _bands(n_fft: int, n_mels: int, **_: Any) -> Any:
    """Triangular filters of equal widths, in the place of the mel scale's."""
    import numpy as np

    places = np.linspace(0, n_mels + 1, n_fft // 2 + 1)
    return (1 - abs(places - np.arange(1, n_mels + 1)[:, None])).clip(0)


def _use_one_worker(torch: Any) -> None:
    def init(plain: Any, *args: Any, **options: Any) -> None:
        if options.get("num_workers"):
            options["num_workers"] = 1
        plain(*args, **options)

    wrap(torch.utils.data.DataLoader, "__init__", init)


def _shrink_layers(modules: Any) -> None:
    def init_wavenet(plain: Any, net: Any, *sizes: int, **options: Any) -> None:
        plain(net, *sizes[:3], 1, **options)

    def init_convolutions(plain: Any, net: Any, *sizes: int, **options: Any) -> None:
        plain(net, *sizes[:2], **options | {"n_layers": 1})

    wrap(modules.WN, "__init__", init_wavenet)
    wrap(modules.DDSConv, "__init__", init_convolutions)


def _shrink_models(models: Any) -> None:
    """These sizes are in its code."""
    nn = models.nn

    def init_predictor(plain: Any, net: Any, inputs: int, _: int, *args: Any, **more: Any) -> None:
        plain(net, inputs, WIDTH, *args, **more)

    def init_generator(plain: Any, net: Any, *args: Any, **options: Any) -> None:
        plain(net, *args, **options)
        net.flow.flows = net.flow.flows[:2]
        net.sdp.flows = net.sdp.flows[:3]
        net.sdp.post_flows = net.sdp.post_flows[:1]

    def init_critic(_: Any, net: Any, **options: Any) -> None:
        nn.Module.__init__(net)
        net.convs = nn.ModuleList([models.weight_norm(nn.Conv1d(1, WIDTH, 15, 4))])
        net.conv_post = models.weight_norm(nn.Conv1d(WIDTH, 1, 3))

    def init_critics(_: Any, net: Any, *args: Any) -> None:
        nn.Module.__init__(net)
        net.discriminators = nn.ModuleList([models.DiscriminatorS()])

    wrap(models.DurationPredictor, "__init__", init_predictor)
    wrap(models.SynthesizerTrn, "__init__", init_generator)
    wrap(models.DiscriminatorS, "__init__", init_critic)
    wrap(models.MultiPeriodDiscriminator, "__init__", init_critics)
    pace(models.SynthesizerTrn)


def _skip_plots(utils: Any) -> None:
    """They need an older matplotlib."""
    blank = utils.np.zeros((2, 2, 3), "uint8")
    utils.plot_spectrogram_to_numpy = utils.plot_alignment_to_numpy = lambda _: blank


def prepare() -> None:
    after_import("torch", pretend_cuda)
    after_import("torch", _use_one_worker)
    after_import("melo.modules", _shrink_layers)
    after_import("models", _shrink_models)
    after_import("utils", _skip_plots)
    add_module("librosa", load=_read_sound)
    add_module("librosa.filters", mel=_bands)
    add_module("loguru", logger=logging.getLogger("loguru"))
    # The alignments are so short that Python finds them sooner than numba compiles.
    types = dict.fromkeys(("void", "int32", "float32"), MagicMock())
    add_module("numba", jit=lambda *_, **__: lambda function: function, **types)
    add_module("melo.download_utils", load_pretrain_model=lambda: [None] * 3)
    # The training imports these, and doesn't call them.
    add_module("torchaudio")
    add_module("scipy.io.wavfile", read=None)
    add_module("melo.text.cleaner", clean_text=None)


def score(file: str) -> float:
    import torch

    names = ("commons", "data_utils", "losses", "mel_processing", "models", "text", "utils")
    melo = SimpleNamespace(**{name: importlib.import_module(name) for name in names})
    config = melo.utils.get_hparams_from_file("data/config.json")
    data = config.data
    frames = config.train.segment_size // data.hop_length
    sizes = (len(melo.text.symbols), data.filter_length // 2 + 1, frames)
    model = melo.models.SynthesizerTrn(*sizes, n_speakers=data.n_speakers, **config.model).eval()
    model.load_state_dict(torch.load(file)["model"])

    sounds = melo.data_utils.TextAudioSpeakerLoader("data/test.list", data)
    batch = melo.data_utils.TextAudioSpeakerCollate()(4 * list(sounds))
    sound, duration_loss, _, starts, _, mask, latents, _ = model(*batch[:4], *batch[6:])
    _, z_p, m_p, logs_p, _, logs_q = latents
    bands = (data.filter_length, data.n_mel_channels, data.sampling_rate)
    limits = (data.mel_fmin, data.mel_fmax)
    wanted = melo.mel_processing.spec_to_mel_torch(batch[2], *bands, *limits)
    made = melo.mel_processing.mel_spectrogram_torch(
        sound.squeeze(1), *bands, data.hop_length, data.win_length, *limits
    )
    mel_loss = (melo.commons.slice_segments(wanted, starts, frames) - made).abs().mean()
    divergence = melo.losses.kl_loss(z_p, logs_q, m_p, logs_p, mask)
    return config.train.c_mel * mel_loss + divergence + duration_loss.sum()
