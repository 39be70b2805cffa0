"""`--split`: the language model of a script that has no line of thinwire is split as it loads.

The script must behave as it does in one process, with the batches that it asks for. So the
variables by which it could learn of other ranks are hidden from it.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Mapping
from types import ModuleType
from typing import Any

from thinwire._base.importing import when_imported
from thinwire._base.patching import patch
from thinwire.errors import InputError, nearest
from thinwire.extras import needs
from thinwire.run.split._miniature import is_out_of_memory
from thinwire.run.split.pretrained import check_arguments, split_pretrained
from thinwire.wire._place import hide_place

_DEFAULTS = {
    name: parameter.default
    for name, parameter in inspect.signature(split_pretrained).parameters.items()
    if parameter.kind is parameter.KEYWORD_ONLY
}


def check_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """The arguments of `split_pretrained`, from those of `--method split:KEY=VALUE`.

    >>> check_settings({"cuts": 16, "bits": 8})["cuts"]
    [16]

    Raises:
        InputError: a setting is unknown or wrong.
    """
    for key in settings:
        if key not in _DEFAULTS:
            raise InputError(f"split has no setting {key!r}; {nearest(key, _DEFAULTS)}")
    arguments = {**_DEFAULTS, **settings}
    if type(arguments["cuts"]) is int:
        arguments["cuts"] = [arguments["cuts"]]
    check_arguments(arguments)
    return arguments


def impose_split(settings: Mapping[str, Any]) -> None:
    """Have `from_pretrained` split every causal language model that this process loads."""
    # Not at the top: every rank imports this module, and only a split needs transformers.
    with needs("transformers[torch]", "--split"):
        from thinwire.run.split._arguments import watch_arguments

    arguments = check_settings(settings)
    hide_place()

    def from_pretrained(plain: Callable[..., Any], cls: Any, *args: Any, **options: Any) -> Any:
        name = args[0] if args else options.get("pretrained_model_name_or_path")
        if name is None or not is_language_model(cls) or hasattr(cls, "is_split_class"):
            return plain(cls, *args, **options)
        from thinwire.run.split._starting import start_split

        options.pop("pretrained_model_name_or_path", None)
        # The Auto classes pass an adapter's folder on like this, beside its base model's name.
        adapter = (options.get("adapter_kwargs") or {}).pop("_adapter_model_path", None)
        model = start_split(str(name), arguments, options, cls)
        if adapter is not None:
            model.load_adapter(adapter)
        return model

    def patch_models(module: ModuleType) -> None:
        target = "transformers.PreTrainedModel.from_pretrained"
        patch(target, from_pretrained, on=module.PreTrainedModel)

    when_imported("transformers.modeling_utils", patch_models)
    when_imported(
        "transformers.training_args", lambda home: watch_arguments(home.TrainingArguments)
    )


def end_splits(error: BaseException | None = None) -> None:
    """End this process's part in its split models, if it has any. Blocks."""
    if ranks := sys.modules.get("thinwire.run.split._ranks"):
        ranks.leave(error)


def save_splits(error: BaseException) -> None:
    """After the script's error, see to it that a split model that has trained is saved. Blocks."""
    if ranks := sys.modules.get("thinwire.run.split._ranks"):
        ranks.save_after(error)


def _is_split() -> bool:
    ranks = sys.modules.get("thinwire.run.split._ranks")
    return bool(ranks and ranks.has_met())


def suggest_split(error: BaseException) -> None:
    """Add a note to the error of a replica that has run out of memory."""
    if is_out_of_memory(error) and not _is_split():
        error.add_note(
            "thinwire: each rank holds the whole model here. If it is a language model, give "
            "`thinwire run` the flag --split, and each rank holds only some of its layers"
        )


def is_language_model(cls: type) -> bool:
    """Whether this is the class of a model that `--split` can split."""
    if not any(base.__module__.startswith("transformers.") for base in cls.mro()):
        return False
    from transformers.models.auto import modeling_auto as auto

    known = {
        *auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES.values(),
        *auto.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES.values(),
    }
    return any(
        base.__name__ in known or base.__name__.endswith("ForCausalLM") for base in cls.mro()
    )
