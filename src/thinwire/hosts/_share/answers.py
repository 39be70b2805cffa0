"""The questions that a script asks before its training, with `input` or `getpass`.

A local joiner gets the user's answers through its standard input. They may be passwords, so they
are in no file, argument or variable, and never leave this PC.
"""

from __future__ import annotations

import contextlib
import getpass
import json
import os
import sys
from collections.abc import Callable
from typing import Any

from thinwire._base import log
from thinwire._base.patching import patch
from thinwire._base.printing import say

_MAX_UNANSWERED = 20
"""A script may ask again until it likes the answer."""

_REMEDY = "Have the script take that answer from an argument or a file"

_ByPrompt = dict[str, list[str | None]]
"""The answers to each prompt, in their order. None stands for the end of the input."""


class Answers:
    """The first host's side. Notes what the user answers, from now until `stop`."""

    def __init__(self) -> None:
        self._by_prompt: _ByPrompt = {}
        self._hooks = _route_questions(self._ask)

    def stop(self) -> bytes:
        """The line for a local joiner's standard input."""
        self._hooks.close()
        return f"{json.dumps(self._by_prompt)}\n".encode()

    def _ask(self, plain: Callable[..., str], *args: Any, **kwargs: Any) -> str:
        answers = self._by_prompt.setdefault(_prompt_of(*args, **kwargs), [])
        try:
            answer = plain(*args, **kwargs)
        except EOFError:
            answers.append(None)
            raise
        answers.append(log.hide(answer))
        return answer


class Questions:
    """A joiner's side. Changes this process for good. Make it while it has its first input.

    Args:
        is_local: Whether the standard input brings the line of `Answers.stop`.
    """

    def __init__(self, is_local: bool):
        self._is_local = is_local
        self._by_prompt: _ByPrompt = {}
        self._unanswered: list[str] = []
        self._pipe: int | None = None
        if is_local:
            self._pipe = os.dup(0)
            with open(os.devnull, "rb") as nothing:
                os.dup2(nothing.fileno(), 0)
        _route_questions(self._answer)

    @property
    def explanation(self) -> str:
        """Sentences on the last question that got no answer, or ""."""
        if not self._unanswered:
            return ""
        why = "nobody answers on another PC"
        if self._is_local:
            why = "the first host's script didn't ask that"
        return f"It asked {self._unanswered[-1]!r}, and got an empty line, since {why}. {_REMEDY}"

    def _answer(self, _: object, *args: Any, **kwargs: Any) -> str:
        if self._pipe is not None:
            with open(self._pipe, "rb") as pipe:  # the line comes when the first host trains
                self._by_prompt = json.loads(pipe.readline() or "{}")
            self._pipe = None
        prompt = _prompt_of(*args, **kwargs)
        if answers := self._by_prompt.get(prompt):
            if (answer := answers.pop(0)) is None:
                raise EOFError("EOF when reading a line")
            return log.hide(answer)
        self._unanswered.append(prompt)
        if len(self._unanswered) > _MAX_UNANSWERED:
            raise EOFError("no answer")
        if len(self._unanswered) == 1:  # the script may go on with a default, and another model
            say(f"thinwire: the script has a question. {self.explanation}")
        return ""


def _prompt_of(prompt: object = "", *_: Any, **__: Any) -> str:
    return str(prompt)


def _route_questions(around: Callable[..., str]) -> contextlib.ExitStack:
    hooks = contextlib.ExitStack()
    hooks.enter_context(patch("builtins.input", around))
    hooks.enter_context(patch("getpass.getpass", around, on=getpass))
    if "click.termui" in sys.modules:  # it has kept the plain `input`
        hooks.enter_context(patch("click.termui.visible_prompt_func", around))
    return hooks
