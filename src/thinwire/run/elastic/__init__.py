"""Synchronous methods that go on while workers die, leave and join.

A method's program never sees a change of the workers. It runs among the present members, is
interrupted, and begins again among the new ones, as after a checkpoint.
"""

from thinwire.run.elastic.member import Member
from thinwire.run.elastic.roll_call import RollCall

__all__ = ["Member", "RollCall"]
