"""A script's arguments for its report, which people pass on."""

from __future__ import annotations

import re
from collections.abc import Sequence

from thinwire._base.secrets import holds_secret, is_secret_setting, suggests_secret
from thinwire._base.system.shell import quote

_HIDDEN = "..."


def without_secrets(arguments: Sequence[str]) -> str:
    """The arguments as one line, without any value that may be a key or a password.

    >>> without_secrets(["--lr", "0.1", "db.password=x", "--hub_token", "made-up"])
    '--lr 0.1 db.password=... --hub_token ...'
    """
    words = []
    option = ""
    for word in arguments:
        pair = re.fullmatch(r"([-+]*[\w.-]+=)([^=].*)", word, re.S)
        if pair and (word.startswith("--") or not suggests_secret(option)):
            words.append(pair[1] + _shown(pair[1], pair[2]))
            option = ""
        elif re.fullmatch(r"--?[A-Za-z][\w.-]*", word) and not holds_secret(word):
            words.append(word)
            option = word
        else:
            words.append(_shown(option, word))
    return " ".join(map(quote, words))


def _shown(option: str, value: str) -> str:
    return _HIDDEN if _may_be_secret(option, value) else value


def _may_be_secret(option: str, value: str) -> bool:
    """Errs towards hiding, since a report needs no argument."""
    if "tokens" in option and value.isdigit():  # as in --max_new_tokens 512
        return False
    if is_secret_setting(option, value) or holds_secret(value):
        return True
    has_telling_name = suggests_secret(f"{option} {value}") or option in ("-p", "--pw", "--pass")
    has_query = re.search(r"://.*[?@]", value) is not None  # a signed address, or one with a login
    looks_random = is_secret_setting("pass", value)
    return has_telling_name or has_query or looks_random
