"""Published results, each in a file: the publication's figures beside ours."""

from thinwire.reproduce.base import Reproduction, result_of, with_data
from thinwire.reproduce.line import BASES, KINDS, Basis, Kind, Line, Result, resting_on
from thinwire.reproduce.render import list_table, picture_page, picture_svg, report
from thinwire.reproduce.table import REPRODUCTIONS, load_reproduction

__all__ = [
    "BASES",
    "KINDS",
    "REPRODUCTIONS",
    "Basis",
    "Kind",
    "Line",
    "Reproduction",
    "Result",
    "list_table",
    "load_reproduction",
    "picture_page",
    "picture_svg",
    "report",
    "resting_on",
    "result_of",
    "with_data",
]
