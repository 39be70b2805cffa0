"""Former names of `_control.py`."""

from thinwire.loop._control import Control as Talk
from thinwire.loop._control import LoopComm, connect_ranks, disconnect

__all__ = ["LoopComm", "Talk", "connect_ranks", "disconnect"]
