"""Which joiners get work, without a script."""

from unittest.mock import Mock

from thinwire.share._pool.roster import Roster


def test_a_spare_joiner_is_checked_again_when_one_of_several_working_ones_leaves():
    roster = Roster(Mock(clock=Mock(passes=0)))
    joiners = [Mock(is_refused=False, peer=Mock(gone="", is_silent=False)) for _ in range(3)]
    bob, carol, dave = joiners

    def choose(*passed):
        return roster.choose(passed, 1, joiners.index, lambda x: 1.15 if len(x) == 1 else 1)

    assert choose(bob, carol, dave) == [bob, carol]
    assert choose(bob, carol) == [bob, carol]  # dave's check has expired
    assert roster.needed([dave]) == []
    carol.peer = Mock(gone="left", is_silent=True)
    assert choose(bob) == [bob]
    assert roster.needed([dave]) == [dave]
    assert choose(bob, dave) == [bob, dave]
