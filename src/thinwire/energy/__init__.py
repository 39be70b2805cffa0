"""What a machine draws, and the clock that saves energy."""

from thinwire.energy.here import meter_here
from thinwire.energy.meter import Energy, Meter, measured

__all__ = ["Energy", "Meter", "measured", "meter_here"]
