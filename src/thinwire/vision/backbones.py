"""Finding models by name or in a folder, and saving them."""

from __future__ import annotations

import difflib
import itertools
import json
import tempfile
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file, save
from torch import Tensor, nn

from thinwire._base.files import read_text, write_whole
from thinwire.errors import InputError, nearest
from thinwire.extras import needs
from thinwire.tasks.table import import_named
from thinwire.vision import networks
from thinwire.vision.images import OWN_EXTREMES, Levels
from thinwire.vision.networks import Backbone, Network, Spec, library_model, stored_name

_FORMAT = 1
_IMAGENET = {"mean": [0.485, 0.456, 0.406], "std": [0.229, 0.224, 0.225]}
_DEEPLAB = "deeplabv3plus"
_TRANSFORMERS = ("convnext", "dinov2", "dinov2_with_registers", "resnet", "vit")


def load_backbone(
    name: str | Path, size: int | None = None, *, pretrained: bool = True, dense: bool | None = None
) -> Backbone:
    """A backbone in evaluation mode.

    Args:
        name: a timm name, a Hugging Face repository, a folder, or "small".
        size: the side of its square input; by default the model's own.
        pretrained: False gives random weights.
        dense: whether it returns feature maps instead of a pooled vector; by default as saved.
    """
    with _loading(str(name)):
        return Backbone(*_find(str(name), size, pretrained, dense))


def load_network(
    name: str,
    task: str,
    classes: Sequence[str],
    size: int | None,
    pretrained: bool,
    legacy: bool = False,
) -> Network:
    """A network for `classes`. Its head is new, unless it was saved for the same classes.

    With `legacy`, the models of torchvision and transformers get 224 pixels, and the former
    ImageNet's statistics and ordinary batch norm, whatever their weights were trained with.
    """
    purpose = {"task": task, "label_names": list(classes), "num_classes": len(classes)}
    num_outputs = len(classes) + (task == "detection")
    task = "classification" if task == "findings" else task  # the two differ only in their loss
    folder = Path(name).expanduser()
    with _loading(name):
        saved = read_config(folder) if (folder / "config.json").is_file() else {}
        if pretrained and purpose.items() <= saved.items() and size in (None, saved["size"]):
            return networks.load(folder).train()
        if name.startswith("torchvision:"):
            spec, model = _torchvision(
                name.partition(":")[2], task, num_outputs, size, pretrained, legacy
            )
        elif ":" in name and not saved and not name.startswith(("hf:", "hf-hub:")):
            spec, model = _custom(name, num_outputs, size)
        elif name.startswith(_DEEPLAB) and not saved:
            spec, model = _deeplab(name, task, size, pretrained)
        elif (detr := _detr_config(name, saved)) is not None:
            return _detr(name, detr, purpose, size, pretrained)
        else:
            spec, model = _find(name, size, pretrained, task != "classification")
            if legacy and not size and spec["library"] == "transformers" and "levels" not in spec:
                spec["size"] = 224
        network = Network(spec | purpose, model)
        if spec["library"] == "custom":
            _check_output(network)
        return network


@contextmanager
def _loading(name: str) -> Iterator[None]:
    """Libraries raise many kinds of error for a wrong name, size or file."""
    try:
        yield
    except InputError:
        raise
    except Exception as error:
        problem = f"{type(error).__name__}: {' '.join(str(error).split())[:300]}"
        if isinstance(error, OSError) and not Path(name).exists():
            raise InputError(
                f"model {name!r}: its weights could not be fetched. Check the name and the "
                f"connection, give a folder that holds them, or train from scratch ({problem})"
            ) from error
        raise InputError(f"model {name!r} could not be loaded: {problem}") from error


def read_config(folder: Path) -> Spec:
    """The config.json of a model's folder."""
    file = folder / "config.json"
    if not file.is_file():
        raise InputError(f"{folder} is not a model's folder: it has no config.json")
    try:
        config = dict(json.loads(read_text(file)))
    except (ValueError, TypeError) as error:
        raise InputError(f"{file} is not a JSON object: {error}") from error
    if config.get("thinwire_format", _FORMAT) != _FORMAT:
        raise InputError(f"{folder} was saved by a newer thinwire; update this one")
    return config


def stored_levels(config: Spec) -> Levels | None:
    """How a model wants images of more than 8 bits scaled. Early models stored nothing on it."""
    if "levels" not in config:
        return OWN_EXTREMES if "thinwire_format" in config else None
    return config["levels"] and (config["levels"][0], config["levels"][1])


def _spec(library: str, name: str, arguments: Spec, size: int, dense: bool, stats: Spec) -> Spec:
    return {
        "library": library,
        "architecture": name,
        "model_args": arguments,
        "size": size,
        "dense": dense,
        "mean": list(stats["mean"]),
        "std": list(stats["std"]),
    }


def _find(name: str, size: int | None, pretrained: bool, dense: bool | None) -> tuple[Spec, Any]:
    folder = Path(name).expanduser()
    if name == "small":
        spec = _spec("small", name, {}, size or (128 if dense else 32), bool(dense), _IMAGENET)
        return spec, library_model(spec)
    is_path = (
        folder.is_absolute() or name.startswith((".", "~")) or ("/" in name and folder.exists())
    )
    if is_path or (folder / "config.json").is_file():
        name, source, config = str(folder), "local-dir", read_config(folder)
        if "thinwire_format" in config and "timm_classifier" not in config:
            return _saved(folder, config, size, pretrained, dense)
    elif "/" in name:
        name, source = name.rpartition(":")[2], "hf-hub"
        config = _model_json(name, "config.json")
    else:
        return _timm(name, _timm_config(name), size, pretrained, bool(dense))
    if "model_type" in config:
        return _transformers(name, config, size, pretrained, bool(dense))
    return _timm(f"{source}:{name}", config, size, pretrained, bool(dense))


def _model_json(name: str, file: str) -> Spec:
    if Path(name).is_dir():
        return json.loads(read_text(Path(name, file)))
    with needs("huggingface_hub", f"model {name}"):
        from huggingface_hub import hf_hub_download
    return json.loads(read_text(hf_hub_download(name, file)))


def _saved(
    folder: Path, config: Spec, size: int | None, pretrained: bool, dense: bool | None
) -> tuple[Spec, Any]:
    """The backbone of a folder that thinwire wrote."""
    whole = config["library"] in ("torchvision", "custom") or "head" in config
    if whole or dense not in (None, config["dense"]):
        raise InputError(
            f"model {folder} was saved for another task, size or list of classes; "
            f"start from {config.get('source', config['architecture'])} instead"
        )
    described = config["library"], config["architecture"], config["model_args"]
    spec = _spec(*described, size or config["size"], config["dense"], config)
    spec["levels"] = stored_levels(config)
    body = library_model(spec)
    if pretrained:
        stored = networks.body_state(spec, body, load_file(folder / "model.safetensors"))
        body.load_state_dict({key: stored[key] for key in body.state_dict()})
    return spec, body


def _timm_config(name: str) -> Spec:
    with needs("timm", f"model {name}"):
        import timm
    if not timm.is_model(name):
        close = difflib.get_close_matches(name.lower(), timm.list_models())
        hint = f" Did you mean {' or '.join(close)}?" if close else ""
        raise InputError(
            f"model {name!r} is unknown.{hint} Give a timm name, a Hugging Face repository, "
            "a folder with config.json, torchvision:NAME, module:function or small"
        )
    config = vars(timm.get_pretrained_cfg(name))
    return {"architecture": name.partition(".")[0], "pretrained_cfg": config}


def _timm(
    source: str, config: Spec, size: int | None, pretrained: bool, dense: bool
) -> tuple[Spec, Any]:
    with needs("timm", f"model {source}"):
        import timm
    data, name = config.get("pretrained_cfg", config), config["architecture"]
    side = size or data["input_size"][-1]
    arguments = {k: v for k, v in config.get("model_args", {}).items() if k != "num_classes"}
    if data.get("fixed_input_size"):
        arguments["img_size"] = side
    if dense:
        arguments |= {"features_only": True, "out_indices": _stages(name, arguments)}
    body = timm.create_model(source, pretrained=pretrained, num_classes=0, **arguments)
    return _spec("timm", name, arguments, side, dense, data), body


def _stages(name: str, arguments: Spec) -> list[int]:
    """Up to four stages: a CNN's last ones, or evenly spaced blocks of a ViT."""
    import timm

    with torch.device("meta"):
        model: Any = timm.create_model(name, features_only=True, **arguments)
    strides = [stage["reduction"] for stage in model.feature_info.info]
    if strides[0] == strides[-1] and len(strides) > 4:
        return [len(strides) * i // 4 - 1 for i in (1, 2, 3, 4)]
    return list(range(len(strides)))[-4:]


def _transformers(
    name: str, config: Spec, size: int | None, pretrained: bool, dense: bool
) -> tuple[Spec, Any]:
    kind = config["model_type"]
    if kind not in _TRANSFORMERS:
        raise InputError(
            f"model {name!r} is a {kind}. Supported from transformers: {', '.join(_TRANSFORMERS)}, "
            "and detr as the whole detector of `thinwire fed`. "
            "Use its timm version, or build it in a module:function"
        )
    with needs("transformers", f"model {name}"):
        from transformers import AutoModel
    processor = _model_json(name, "preprocessor_config.json")
    stats = {"mean": processor["image_mean"], "std": processor["image_std"]}
    unused = ("id2label", "label2id", "dtype", "torch_dtype")
    arguments = {key: value for key, value in config.items() if key not in unused}
    spec = _spec("transformers", kind, arguments, size or _own_size(processor), dense, stats)
    with networks.without_progress_bars():
        return spec, AutoModel.from_pretrained(name).float() if pretrained else library_model(spec)


def _detr_config(name: str, saved: Spec) -> Spec | None:
    """The config.json of a DETR in a folder or on the hub; None for any other model."""
    on_hub = "/" in name and not name.startswith(("/", ".", "~")) and not Path(name).exists()
    config = _model_json(name.rpartition(":")[2], "config.json") if on_hub else saved
    return config if config.get("model_type") == "detr" else None


def _detr(name: str, config: Spec, purpose: Spec, size: int | None, pretrained: bool) -> Network:
    """DETR's CNN and transformer are the backbone. A class keeps the output that has its name."""
    if purpose["task"] != "detection":
        raise InputError(f"model {name!r} is a detector, and can't do {purpose['task']}")
    with needs("transformers", f"model {name}"):
        from transformers import DetrForObjectDetection
        from transformers.utils import logging
    folder = Path(name).expanduser()
    source = str(folder) if folder.is_dir() else name.rpartition(":")[2]
    processor = _model_json(source, "preprocessor_config.json")
    stats = {"mean": processor["image_mean"], "std": processor["image_std"]}
    unused = ("id2label", "label2id", "dtype", "torch_dtype", "use_pretrained_backbone")
    arguments = {key: value for key, value in config.items() if key not in unused}
    spec = _spec("transformers", "detr", arguments, size or _own_size(processor), True, stats)
    theirs: Any = None
    if pretrained:
        before = logging.get_verbosity()
        logging.set_verbosity_error()  # it reports the unused counters of batch norm in a table
        try:
            with networks.without_progress_bars():
                loaded: Any = DetrForObjectDetection.from_pretrained(
                    source, output_loading_info=True
                )
        finally:
            logging.set_verbosity(before)
        if missing := sorted(loaded[1]["missing_keys"]):
            raise InputError(f"model {name!r} is no whole detector: it lacks {missing[0]}")
        theirs = loaded[0].float()
    labels = theirs.config.id2label if theirs else {}
    known = {label.casefold(): int(number) for number, label in labels.items()}
    fresh = itertools.count(len(labels) + 1)  # behind theirs, and their "no object"
    names = [label.casefold().replace("_", " ") for label in purpose["label_names"]]
    outputs = [known.pop(label) if label in known else next(fresh) for label in names]
    spec |= {"head": "detr", "source": name, "outputs": outputs, "num_outputs": next(fresh)}
    network = Network(spec | purpose, theirs and theirs.model)
    if theirs:
        head: Any = network.head
        head.boxes.load_state_dict(theirs.bbox_predictor.layers.state_dict())
        for key, value in theirs.class_labels_classifier.state_dict().items():
            head.classes.state_dict()[key][: len(value)] = value
    return network


def _deeplab(name: str, task: str, size: int | None, pretrained: bool) -> tuple[Spec, Any]:
    """A timm backbone, dilated to end at stride 16, for the decoder of DeepLabV3+."""
    if task != "segmentation":
        raise InputError(f"model {name!r} is a segmenter, and can't do {task}")
    with needs("segmentation-models-pytorch", f"model {name}"):
        import segmentation_models_pytorch  # noqa: F401
    backbone = name.removeprefix(_DEEPLAB).removeprefix("_") or "resnet18"
    config = _timm_config(backbone)
    stages = _stages(config["architecture"], {})
    arguments = {"features_only": True, "out_indices": [stages[0], stages[-1]], "output_stride": 16}
    spec, body = _timm(backbone, config | {"model_args": arguments}, size, pretrained, False)
    return spec | {"dense": True, "head": _DEEPLAB, "source": name}, body


def _own_size(processor: Spec) -> int:
    """The side that a model's image processor ends with."""
    size = processor.get("do_center_crop") and processor.get("crop_size")
    size = size or processor.get("size") or 224
    return size if isinstance(size, int) else size.get("height") or size.get("shortest_edge", 224)


def _torchvision(
    name: str, task: str, num_outputs: int, size: int | None, pretrained: bool, legacy: bool
) -> tuple[Spec, Any]:
    with needs("torchvision", f"model {name}"):
        from torchvision import models
        from torchvision.ops import FrozenBatchNorm2d
    valid = models.list_models(getattr(models, task, models), exclude=["mask*", "keypoint*"])
    if name not in valid:
        raise InputError(f"torchvision has no {task} model {name!r}; {nearest(name, valid)}")
    dense = task != "classification"
    arguments: Spec = {"num_classes": num_outputs, "weights_backbone": None} if dense else {}
    if name in ("googlenet", "inception_v3"):
        arguments = {"aux_logits": False, "transform_input": True, "init_weights": True}
    own: Spec = {"crop_size": [320 if dense else 224], **_IMAGENET}
    if not legacy:
        own |= vars(models.get_model_weights(name)["DEFAULT"].transforms())
    spec = _spec("torchvision", name, arguments, size or own["crop_size"][0], dense, own)
    if name.startswith("vit_") and not legacy:
        arguments["image_size"] = spec["size"]
    model = library_model(spec)
    if task == "detection":
        spec |= {"mean": model.transform.image_mean, "std": model.transform.image_std}
        if size is None and model.transform.fixed_size:
            spec["size"] = model.transform.fixed_size[0]
    if not pretrained:
        return spec, model
    theirs = models.get_model(name, weights="DEFAULT")
    weights = theirs.state_dict()
    if not legacy and any(isinstance(layer, FrozenBatchNorm2d) for layer in theirs.modules()):
        spec["frozen_norm"] = True
        model = networks.with_frozen_norm(model)
    if "image_size" in arguments:
        resize: Any = models.vision_transformer.interpolate_embeddings
        weights = resize(spec["size"], model.patch_size, weights)
    shapes = {key: value.shape for key, value in model.state_dict().items()}
    fitting = {key: value for key, value in weights.items() if value.shape == shapes.get(key)}
    model.load_state_dict(fitting, strict=False)
    unfit = [key for key in weights if key in shapes and key not in fitting]
    if lost := [key for key in unfit if not dense or key.startswith("backbone.")]:
        warnings.warn(
            f"model {name}: these pretrained tensors don't fit and start from random values: "
            f"{', '.join(lost[:5])}",
            stacklevel=2,
        )
    return spec, model


def _custom(name: str, num_outputs: int, size: int | None) -> tuple[Spec, Any]:
    model = import_named("model", name)(num_outputs)
    if not isinstance(model, nn.Module):
        raise InputError(f"model {name!r} returned {type(model).__name__}, not a torch.nn.Module")
    unchanged = {"mean": [0.0] * 3, "std": [1.0] * 3}
    return _spec("custom", name, {}, size or 224, False, unchanged), model


@torch.no_grad()
def _check_output(network: Network) -> None:
    spec, size = network.spec, network.backbone.size
    where = f"model {spec['architecture']!r}, given 2×3×{size}×{size} pixels,"
    try:
        out = network.eval()(torch.zeros(2, 3, size, size))
    except RuntimeError as error:
        raise InputError(f"{where} failed. Does it need another size? {error}") from error
    network.train()
    wanted = (2, spec["num_classes"], *([size, size] if spec["task"] == "segmentation" else []))
    if spec["task"] != "detection" and out.shape != wanted:
        raise InputError(f"{where} returned shape {tuple(out.shape)} instead of {wanted}")


def save_backbone(backbone: Backbone, folder: str | Path) -> None:
    """Write a folder that `load_backbone` reads offline."""
    _write(Path(folder), backbone.spec, backbone.state_dict(prefix="backbone."))


def save_network(network: Network, folder: Path, extra: Spec) -> None:
    """Write the weights, config.json with `extra`, and the model.py that loads them."""
    spec = network.spec | _timm_classifier(network) | extra
    _write(folder, spec, {stored_name(spec, k): v for k, v in network.state_dict().items()})
    _replace(folder / "model.py", Path(networks.__file__).read_bytes())


def _timm_classifier(network: Network) -> Spec:
    """What timm needs to load the folder itself, if its classifier is one linear layer too."""
    spec, body = network.spec, network.backbone.body
    if spec["library"] != "timm" or spec["dense"]:
        return {}
    import timm

    with torch.device("meta"):
        whole: Any = timm.create_model(spec["architecture"], **spec["model_args"])
    if not isinstance(whole.get_classifier(), nn.Linear):
        return {}
    name = body.pretrained_cfg["classifier"]
    if set(whole.state_dict()) != {*body.state_dict(), f"{name}.weight", f"{name}.bias"}:
        return {}
    config = {key: body.pretrained_cfg[key] for key in ("classifier", "fixed_input_size")}
    config |= {"input_size": [3, spec["size"], spec["size"]], "interpolation": "bilinear"}
    config |= {"mean": spec["mean"], "std": spec["std"], "crop_pct": 1.0, "crop_mode": "squash"}
    return {"timm_classifier": name, "pretrained_cfg": config}


def _write(folder: Path, spec: Spec, state: dict[str, Tensor]) -> None:
    if spec["library"] == "transformers":
        state = _with_lasting_names(spec, state)
    # Cloned, because safetensors refuses tied weights.
    tensors = {key: value.cpu().contiguous().clone() for key, value in state.items()}
    _replace(folder / "model.safetensors", save(tensors))
    config = (
        json.dumps({"thinwire_format": _FORMAT, "levels": stored_levels(spec)} | spec, indent=2)
        + "\n"
    )
    _replace(folder / "config.json", config.encode())


def _with_lasting_names(spec: Spec, state: dict[str, Tensor]) -> dict[str, Tensor]:
    """The backbone's tensors named as in a checkpoint of transformers, which all versions read."""
    prefix, body = "backbone.body.", library_model(spec)
    body.load_state_dict(networks.body_state(spec, body, state))
    rest = {key: value for key, value in state.items() if not key.startswith(prefix)}
    with tempfile.TemporaryDirectory() as scratch, networks.without_progress_bars():
        body.save_pretrained(scratch)
        for file in Path(scratch).glob("*.safetensors"):
            rest |= {prefix + key: value.clone() for key, value in load_file(file).items()}
    return rest


def _replace(file: Path, data: bytes) -> None:
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        write_whole(file, data)
    except OSError as error:
        raise InputError(f"can't write {file}: {error.strerror}") from error
