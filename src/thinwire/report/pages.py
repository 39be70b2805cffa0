"""All HTML comes from the Jinja2 templates beside this file, which escape every value."""

from __future__ import annotations

import base64
from functools import cache
from typing import TYPE_CHECKING, Any

from thinwire.report import words

if TYPE_CHECKING:
    from jinja2 import Environment


def fill(template: str, /, **values: Any) -> str:
    """Render a template. Only tables and the elements of `report.svg` are inserted as markup."""
    return _environment().get_template(template).render(values)


@cache
def _environment() -> Environment:
    from jinja2 import Environment, PackageLoader

    from thinwire.report._compiled import CompiledTemplates

    loader = PackageLoader("thinwire.report")
    pages = Environment(loader=loader, autoescape=True, trim_blocks=True, lstrip_blocks=True)
    pages.bytecode_cache = CompiledTemplates()
    pages.add_extension("jinja2.ext.do")
    pages.policies["json.dumps_kwargs"] = {"separators": (",", ":"), "ensure_ascii": False}
    pages.filters |= {
        "base64": lambda data: base64.b64encode(data).decode(),
        "css": "{:.2%}".format,
        "number": words.score_words,
        "percent": words.percent_words,
        "size": words.size_words,
        "time": words.time_words,
    }
    return pages
