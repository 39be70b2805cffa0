"""The training methods, one a file, each reading like its paper."""

from thinwire.methods.adacomm import AdaComm
from thinwire.methods.adpsgd import ADPSGD
from thinwire.methods.adsp import ADSP
from thinwire.methods.alone import Alone
from thinwire.methods.asgd import ASGD
from thinwire.methods.ashl import ASHL
from thinwire.methods.astw import ASTW
from thinwire.methods.auto import Auto
from thinwire.methods.backup import BackupWorkers
from thinwire.methods.base import Look, Method, Paper, Traits, Wishes
from thinwire.methods.bytescheduler import ByteScheduler
from thinwire.methods.choco import ChocoSGD
from thinwire.methods.continuous import Continuous
from thinwire.methods.dcasgd import DCASGD
from thinwire.methods.dcdpsgd import DCDPSGD
from thinwire.methods.ddp import DDP
from thinwire.methods.demo import DeMo
from thinwire.methods.dgc import DGC
from thinwire.methods.diloco import DiLoCo
from thinwire.methods.dpsgd import DPSGD
from thinwire.methods.easgd import EASGD
from thinwire.methods.fedavg import FedAvg
from thinwire.methods.gradcode import GradientCoding
from thinwire.methods.gtopk import GTopK
from thinwire.methods.lags import LAGS
from thinwire.methods.localsgd import LocalSGD
from thinwire.methods.odsgd import ODSGD
from thinwire.methods.oktopk import OkTopk
from thinwire.methods.postlocal import PostLocalSGD
from thinwire.methods.powersgd import PowerSGD
from thinwire.methods.ps import ParameterServer
from thinwire.methods.qsgd import QSGD
from thinwire.methods.saps import SAPS
from thinwire.methods.sgp import SGP
from thinwire.methods.slowmo import SlowMo
from thinwire.methods.sparseloco import SparseLoCo
from thinwire.methods.ssgd import SSGD
from thinwire.methods.ssp import SSP
from thinwire.methods.streaming import StreamingDiLoCo
from thinwire.methods.table import METHODS, build_method, load_method
from thinwire.methods.topk import TopK
from thinwire.methods.wfbp import WFBP

__all__ = [
    "ADPSGD",
    "ADSP",
    "ASGD",
    "ASHL",
    "ASTW",
    "DCASGD",
    "DCDPSGD",
    "DDP",
    "DGC",
    "DPSGD",
    "EASGD",
    "LAGS",
    "METHODS",
    "ODSGD",
    "QSGD",
    "SAPS",
    "SGP",
    "SSGD",
    "SSP",
    "WFBP",
    "AdaComm",
    "Alone",
    "Auto",
    "BackupWorkers",
    "ByteScheduler",
    "ChocoSGD",
    "Continuous",
    "DeMo",
    "DiLoCo",
    "FedAvg",
    "GTopK",
    "GradientCoding",
    "LocalSGD",
    "Look",
    "Method",
    "OkTopk",
    "Paper",
    "ParameterServer",
    "PostLocalSGD",
    "PowerSGD",
    "SlowMo",
    "SparseLoCo",
    "StreamingDiLoCo",
    "TopK",
    "Traits",
    "Wishes",
    "build_method",
    "load_method",
]
