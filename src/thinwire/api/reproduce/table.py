"""The reproductions by name."""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module

from thinwire.api.reproduce.accelerators import AcceleratorsPaper
from thinwire.api.reproduce.adsp import ADSPPaper
from thinwire.api.reproduce.ashl import ASHLPaper
from thinwire.api.reproduce.astw import ASTWPaper
from thinwire.api.reproduce.base import Reproduction
from thinwire.api.reproduce.ddto import DDTOPaper
from thinwire.api.reproduce.diloco import DiLoCoPaper
from thinwire.api.reproduce.dvfs import DVFSPaper
from thinwire.api.reproduce.fedcv import FedCVPaper
from thinwire.api.reproduce.gtopk import GTopKPaper
from thinwire.api.reproduce.lags import LAGSPaper
from thinwire.api.reproduce.lossless_survey import LosslessSurvey
from thinwire.api.reproduce.mgwfbp import MGWFBPPaper
from thinwire.api.reproduce.odsgd import ODSGDPaper
from thinwire.api.reproduce.oktopk import OkTopkVolume
from thinwire.api.reproduce.saps import SAPSPaper
from thinwire.api.reproduce.sazd import SAZDPaper
from thinwire.api.reproduce.skin import SkinPaper
from thinwire.api.reproduce.wan_grid import WanGrid
from thinwire.errors import InputError, nearest

REPRODUCTIONS: dict[str, Callable[[], Reproduction]] = {
    "accelerators": AcceleratorsPaper,
    "adsp": ADSPPaper,
    "ashl": ASHLPaper,
    "astw": ASTWPaper,
    "ddto": DDTOPaper,
    "diloco": DiLoCoPaper,
    "dvfs": DVFSPaper,
    "fedcv": FedCVPaper,
    "gtopk": GTopKPaper,
    "lags": LAGSPaper,
    "lossless-survey": LosslessSurvey,
    "mgwfbp": MGWFBPPaper,
    "odsgd": ODSGDPaper,
    "oktopk": OkTopkVolume,
    "saps": SAPSPaper,
    "sazd": SAZDPaper,
    "skin": SkinPaper,
    "wan-grid": WanGrid,
}


def load_reproduction(name: str) -> Reproduction:
    """A reproduction of the table, or one of your own as `module:Class`.

    Raises:
        InputError: there is none of that name; the nearest is named.
    """
    if name in REPRODUCTIONS:
        return REPRODUCTIONS[name]()
    module, colon, attribute = name.partition(":")
    if not (colon and module and attribute):
        raise InputError(
            f"reproduction {name!r}: unknown; {nearest(name, REPRODUCTIONS)}, or module:Class"
        )
    try:
        found = getattr(import_module(module), attribute)
    except ImportError as error:
        raise InputError(f"reproduction {name!r}: {error}") from error
    except AttributeError:
        raise InputError(f"reproduction {name!r}: {module} has no {attribute}") from None
    made = found() if isinstance(found, type) else found
    if not callable(getattr(made, "run", None)):
        raise InputError(f"reproduction {name!r}: it has no run(), as a reproduction needs")
    return made
