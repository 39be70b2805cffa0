"""From what a user names to a model on the meta device and inputs for it."""

from __future__ import annotations

import contextlib
import difflib
import importlib
import inspect
import os
import sys
import warnings
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, TypeAlias

import torch
from torch import nn

from thinwire._base.importing import import_user_module
from thinwire._base.installing import install_command
from thinwire._base.operations import Inputs, without_data
from thinwire._base.torch_internals import tree_leaves, tree_map_only
from thinwire.errors import InputError, nearest
from thinwire.models._pretrained import config_of, from_config, with_lora, without_weights
from thinwire.models.bert import bert_base, bert_large
from thinwire.models.inception_v4 import inception_v4
from thinwire.models.language import SEQUENCE, SHAPES, split_lora
from thinwire.models.lstm_ptb import LSTMPTB
from thinwire.models.published import PUBLISHED
from thinwire.models.table import check_count
from thinwire.models.vgg_cifar import vgg16_cifar
from thinwire.tasks.decoder import Decoder, Shape
from thinwire.tasks.models import ResNet20

Make: TypeAlias = Callable[[Callable[[], Any]], Any]
"""How a model is built: on the meta device, or with data."""


@dataclass(frozen=True)
class Sizes:
    """How large the inputs are to be, where thinwire makes them.

    Args:
        batch: samples, 1 or more.
        sequence: length of a sequence, 1 or more; None: as the model is published, or 64.
        image: height and width, 1 or more; None: as the model is published, or 224.
    """

    batch: int
    sequence: int | None = None
    image: int | None = None

    def __post_init__(self) -> None:
        for key, value in vars(self).items():
            if value is not None or key == "batch":
                check_count(key, value)

    def or_published(self, sequence: int | None = None, image: int | None = None) -> Sizes:
        """With these for the sizes that are not given."""
        return Sizes(self.batch, self.sequence or sequence, self.image or image)

    def refuse(self, why: str, *keys: str) -> None:
        """Raise `InputError` if one of these sizes is given."""
        for key in keys:
            if getattr(self, key) is not None:
                raise InputError(f"{key} = {getattr(self, key)} has no effect: {why}")


@dataclass(frozen=True)
class Subject:
    """A model on the meta device in training mode, and inputs of `batch` samples.

    That is not the batch that was asked for if a function returns inputs of a fixed size.
    """

    name: str
    model: nn.Module
    inputs: Inputs
    batch: int
    sample: str
    source: str


def subject_of(model: str | nn.Module, sizes: Sizes, inputs: Any = None) -> Subject:
    """The model of that name, or a copy of that module without its data.

    Raises:
        InputError: an unknown name, a module or function that cannot be imported or fails, inputs
            that cannot be guessed, or a size that has no effect.
    """
    if inputs is not None:
        sizes.refuse("the inputs are given", "sequence", "image")
    if isinstance(model, nn.Module):
        name = type(model).__name__
        return _with_inputs(name, model, sizes, inputs, f"module {name}")
    name, made, built, given, source = _build(model, sizes, _on_meta)
    if inputs is not None:
        return _with_inputs(name, made, sizes, inputs, source)
    return _with_inputs(name, made, built, given, source)


def count_samples(model: nn.Module | None, inputs: Any) -> int:
    """The length of the first input, unless the model's first layer takes the time first.

    A list of tensors in the first place has a sample in each, as torchvision's detectors take their
    images. Returns 0 if no input has a length.
    """
    args, kwargs = _arguments(inputs)
    values = [*args, *kwargs.values()]
    if values and isinstance(values[0], list) and all(map(torch.is_tensor, values[0])):
        return len(values[0])
    modules = model.modules() if model is not None else ()
    first = next((module for module in modules if [*module.parameters(recurse=False)]), None)
    shape = next((x.shape for x in tree_leaves(values) if torch.is_tensor(x) and x.dim()), (0,))
    return shape[1 if len(shape) == 3 and getattr(first, "batch_first", True) is False else 0]


def _build(model: str, sizes: Sizes, make: Make) -> tuple[str, nn.Module, Sizes, Any, str]:
    """A named model's title, module, sizes, own inputs (or None) and source."""
    if ":" in model and "/" not in model:
        made, given, takes_batch = _call(model, sizes.batch, make)
        if given is not None:
            sizes.refuse("the inputs are given", "sequence", "image")
            if not takes_batch:
                sizes = replace(sizes, batch=count_samples(made, given) or 1)
        return model, made, sizes, given, f"what {model} returns"
    name = model.strip().lower().replace("_", "-")
    if own := _own(model):
        build, published, source = own
        name = model.strip() if source == _CONFIG else name
        return name, make(build), sizes.or_published(**published), None, source
    made, image = _torchvision(name, make)
    return name, made, sizes.or_published(image=image), None, "torchvision model"


def runnable(model: str, sizes: Sizes) -> tuple[nn.Module, tuple[Any, ...], dict[str, Any]]:
    """As `subject_of`, but with data from torch's global seed: the model and a call's arguments.

    Inputs that thinwire makes are random: normal numbers, and whole ones below the rows of the
    model's first embedding (2 without one).
    """
    inputs = subject_of(model, sizes).inputs
    _, made, _, given, _ = _build(model, sizes, lambda make: make())
    if given is not None:
        args, kwargs = _arguments(given)
    else:
        rows = next((m.num_embeddings for m in made.modules() if isinstance(m, nn.Embedding)), 2)
        args, kwargs = tree_map_only(torch.Tensor, lambda x: _drawn(x, rows), inputs)
    return made.train(), args, kwargs


def _arguments(inputs: Any) -> Inputs:
    """A tensor, a tuple or a mapping as the arguments of a call."""
    kwargs = dict(inputs) if isinstance(inputs, Mapping) else {}
    return Inputs(() if kwargs else inputs if isinstance(inputs, tuple) else (inputs,), kwargs)


def _drawn(like: torch.Tensor, below: int) -> torch.Tensor:
    if like.dtype.is_floating_point:
        return torch.randn(like.shape, dtype=like.dtype)
    return torch.randint(below, like.shape, dtype=like.dtype)


_Own: TypeAlias = tuple[Callable[[], nn.Module], dict[str, int], str]
"""What builds a model, its published sizes, and its source."""

_OWN: dict[str, _Own] = {
    "bert-base": (bert_base, {"sequence": 64}, "BERT as published, both pre-training heads"),
    "bert-large": (bert_large, {"sequence": 64}, "BERT as published, both pre-training heads"),
    "inception-v4": (inception_v4, {"image": 299}, "Inception-v4 as published"),
    "lstm-ptb": (LSTMPTB, {"sequence": 35}, "the large LSTM as published"),
    "resnet20": (ResNet20, {"image": 32}, "ResNet-20 as published, shortcuts of option A"),
    "vgg16-cifar": (vgg16_cifar, {"image": 32}, "VGG-16 for CIFAR, with batch normalisation"),
}


_CONFIG = "its config.json"


def _own(model: str) -> _Own | None:
    """A model of ours or of Hugging Face; None for other names."""
    base, rank = split_lora(model)
    name = base.lower().replace("_", "-")
    if name in SHAPES:
        shape, sizes = Shape(**SHAPES[name]), {"sequence": SEQUENCE}
        return lambda: with_lora(Decoder(shape), rank), sizes, "its published shape"
    if "/" in base or (name not in PUBLISHED and os.path.exists(base)):
        return _hugging_face(base, rank)
    if rank:
        raise InputError(
            f"model = {model!r}: LoRA is for Hugging Face names and folders, and for the built-in "
            f"language models; {nearest(name, SHAPES)}"
        )
    return _OWN.get(name)


def _hugging_face(name: str, rank: int) -> _Own:
    config = config_of(name)

    def build() -> nn.Module:
        try:
            return with_lora(from_config(config), rank)
        except Exception as error:  # never tried again with data: it may have billions of weights
            raise InputError(f"model = {name!r} can't be built from its config: {error}") from error

    text = config.get_text_config()
    if not hasattr(text, "vocab_size"):
        return build, {}, _CONFIG
    limits = (getattr(text, f"max_{key}", 0) for key in ("position_embeddings", "target_positions"))
    longest = next((limit for limit in limits if limit and limit > 0), 512)
    # A power of two: RoBERTa's 514 positions take 512 tokens.
    return build, {"sequence": min(SEQUENCE, 1 << longest.bit_length() - 1)}, _CONFIG


def _named_inputs(model: nn.Module, sizes: Sizes) -> tuple[dict[str, Any], str]:
    """Inputs by the names that Hugging Face uses, and what a sample is; empty for other models."""
    inner: Any = next((m for m in model.modules() if "config" in vars(m)), model)  # inside PEFT
    wrapped = hasattr(model, "peft_config")
    names = inspect.signature((inner if wrapped else model).forward).parameters
    config: Any = getattr(inner, "config", None)
    found, samples = {}, []
    text = [key for key in ("input_ids", "decoder_input_ids") if key in names]
    if text:
        tokens, sample = _tokens(sizes, "tokens")
        found, samples = dict.fromkeys(text, tokens), [sample]
    # Models that generate from text and images, unlike CLIP, are counted on text alone.
    if "pixel_values" in names and ("input_ids" not in names or "return_loss" in names):
        vision = getattr(config, "vision_config", None) or getattr(config, "encoder", config)
        timm = getattr(config, "pretrained_cfg", {}).get("input_size", [224])
        side, channels = getattr(vision, "image_size", timm[-1]), getattr(vision, "num_channels", 3)
        own = Sizes(sizes.batch) if text else sizes
        pixels, sample = _pixels(own, channels, side if isinstance(side, int) else 224)
        found["pixel_values"] = pixels.to(_dtype(model))
        samples.append(sample)
    elif "input_features" in names and hasattr(config, "num_mel_bins"):
        shape = sizes.batch, config.num_mel_bins, 2 * config.max_source_positions
        found["input_features"] = torch.empty(shape, dtype=_dtype(model), device="meta")
        samples.append(f"spectrogram of {shape[2]} frames")
    return found, " and ".join(samples)


def _on_meta(make: Callable[[], Any]) -> Any:
    """What a constructor makes, without data. One that looks at values while it builds (a schedule
    of dropout rates, widths by a formula) is run with data after all."""
    with warnings.catch_warnings(), torch.random.fork_rng(devices=[]):
        warnings.simplefilter("ignore", FutureWarning)  # of initialisations that do nothing here
        try:
            with torch.device("meta"):
                return make()
        except InputError:
            raise
        except Exception:  # whatever an operator without data raises; the next call tells
            return make()


def _torchvision(name: str, make: Make) -> tuple[nn.Module, int]:
    """A torchvision classifier or segmenter, and the image size of its published weights."""
    ours = [*PUBLISHED, *SHAPES]
    try:
        models: Any = importlib.import_module("torchvision.models")
    except ImportError:
        raise InputError(
            f"model = {name!r}; {nearest(name, ours)}; module:function for one of your own; "
            "a Hugging Face owner/name or folder; "
            f"torchvision's others when torchvision is installed ({install_command('torchvision')})"
        ) from None
    known = name.replace("-", "_")
    if known not in models.list_models():
        others = [n.replace("_", "-") for n in models.list_models()]
        close = difflib.get_close_matches(name, [*ours, *others], n=1, cutoff=0.5)
        hint = f"did you mean {close[0]!r}? " if close else ""
        raise InputError(
            f"model = {name!r}; {hint}valid: {', '.join(ours)}; torchvision's others; "
            "a Hugging Face owner/name or folder; module:function"
        )
    builder = models.get_model_builder(known)
    family = builder.__module__.removeprefix("torchvision.models.").partition(".")[0]
    if family in ("detection", "optical_flow", "quantization", "video"):
        raise InputError(
            f"model = {name!r}: torchvision's {family} models cannot be described by name; write a "
            "function that returns the model and its inputs, and give module:function"
        )
    settings = {"weights": None}
    if "weights_backbone" in inspect.signature(builder).parameters:
        settings["weights_backbone"] = None  # or it would be downloaded
    made = make(lambda: builder(**settings))
    image = getattr(made, "image_size", None)
    if image is None:
        given = next(iter(models.get_model_weights(known))).transforms.keywords
        image = given.get("crop_size", given.get("resize_size", 224))
    return made, image if isinstance(image, int) else image[0]


def _call(spec: str, batch: int, build: Make) -> tuple[nn.Module, Any, bool]:
    """The model that `module:function` makes, its inputs or None, and whether it takes `batch`."""
    module_name, _, name = spec.partition(":")
    make = getattr(import_user_module("model", spec, module_name), name, None)
    if not callable(make):
        raise InputError(f"model = {spec!r}: module {module_name} has no function {name!r}")
    try:
        given = {"batch": batch} if "batch" in inspect.signature(make).parameters else {}
        names = getattr(getattr(make, "__code__", None), "co_names", ())
        spare = build is _on_meta and "transformers" in (*sys.modules, *names)
        with without_weights() if spare else contextlib.nullcontext():
            made = build(lambda: make(**given))
    except Exception as error:
        raise InputError(
            f"model = {spec!r}: calling {name} raised {type(error).__name__}: {error}"
        ) from error
    model, inputs = made if isinstance(made, tuple) and len(made) == 2 else (made, None)
    if not isinstance(model, nn.Module):
        raise InputError(
            f"model = {spec!r}: {name} returned {type(made).__name__}; allowed: a torch module, or "
            "a module and its inputs (a tensor, a tuple, or a dict)"
        )
    return model, inputs, bool(given)


def _with_inputs(name: str, model: nn.Module, sizes: Sizes, inputs: Any, source: str) -> Subject:
    try:
        empty = without_data(model)
    except Exception as error:
        raise InputError(
            f"model {type(model).__name__} cannot be copied ({type(error).__name__}: {error}); "
            "give module:function instead, which builds a new one"
        ) from error
    model = empty.train()
    if inputs is None:
        args, kwargs, sample = _guess(model, sizes)
        inputs = Inputs(args, kwargs)
    else:
        inputs = Inputs.of(*_arguments(inputs))
        shapes = [tuple(x.shape) for x in tree_leaves(inputs) if torch.is_tensor(x)]
        sample = f"1/{sizes.batch} of inputs {', '.join(map(str, shapes))}"
    return Subject(name, model, inputs, sizes.batch, sample, source)


def _guess(model: nn.Module, sizes: Sizes) -> tuple[tuple[Any, ...], dict[str, Any], str]:
    """Inputs by the names that forward takes, or by the first layer; and what a sample is.

    Raises:
        InputError: neither says enough, or a size has no effect on them.
    """
    named, sample = _named_inputs(model, sizes)
    if named:
        return (), named, sample
    leaves = (m for m in model.modules() if not [*m.children()])
    first = next((m for m in leaves if [*m.parameters()]), None)
    if isinstance(first, nn.Conv2d):
        pixels, sample = _pixels(sizes, first.in_channels, 224)
        return (pixels.to(_dtype(model)),), {}, sample
    if isinstance(first, (nn.Embedding, nn.EmbeddingBag)):
        tokens, sample = _tokens(sizes, "words")
        return (tokens,), {}, sample
    if isinstance(first, nn.RNNBase):
        sizes.refuse("the model takes sequences", "image")
        length = sizes.sequence or 64
        shape = (sizes.batch, length) if first.batch_first else (length, sizes.batch)
        x = torch.empty(*shape, first.input_size, dtype=_dtype(model), device="meta")
        return (x,), {}, f"sequence of {length} vectors of {first.input_size}"
    if isinstance(first, nn.Linear):
        sizes.refuse("the model takes vectors", "image", "sequence")
        x = torch.empty(sizes.batch, first.in_features, dtype=_dtype(model), device="meta")
        return (x,), {}, f"vector of {first.in_features}"
    what = "has no parameters" if first is None else f"begins with {type(first).__name__}"
    raise InputError(
        f"model {type(model).__name__} {what}, so its inputs can't be inferred: give inputs, or a "
        "module:function that returns the model and its inputs"
    )


def _dtype(model: nn.Module) -> torch.dtype:
    return next(model.parameters()).dtype


def _tokens(sizes: Sizes, word: str) -> tuple[torch.Tensor, str]:
    sizes.refuse("the model takes sequences", "image")
    length = sizes.sequence or 64
    tokens = torch.zeros(sizes.batch, length, dtype=torch.long, device="meta")
    return tokens, f"sequence of {length} {word}"


def _pixels(sizes: Sizes, channels: int, published: int) -> tuple[torch.Tensor, str]:
    sizes.refuse("the model takes images", "sequence")
    side = sizes.image or published
    pixels = torch.empty(sizes.batch, channels, side, side, device="meta")
    return pixels, f"image of {channels}×{side}×{side}"
