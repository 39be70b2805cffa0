"""Published results, each in a file: the publication's figures beside ours."""

from thinwire.api.reproduce.base import with_data
from thinwire.api.reproduce.line import Result
from thinwire.api.reproduce.render import list_table, picture_page, picture_svg, report
from thinwire.api.reproduce.table import REPRODUCTIONS, load_reproduction

__all__ = [
    "REPRODUCTIONS",
    "Result",
    "list_table",
    "load_reproduction",
    "picture_page",
    "picture_svg",
    "report",
    "with_data",
]
