"""The first host's relay for ranks that can't call each other, and what its user hears of it."""

from __future__ import annotations

import threading

from thinwire._base.observing import explain
from thinwire._base.printing import say
from thinwire.hosts._messages import Start
from thinwire.hosts._ranks.placement import lasting, rank_token, ranks_of
from thinwire.wire._relay import Relay
from thinwire.wire.keys import Keys


def open_relay(keys: Keys, start: Start) -> Relay:
    """The relay of this run, whose invitation has these keys."""
    notices = _Notices(start)
    return Relay(Keys(rank_token(keys)), sum(start.processes), lasting(start.silence), notices.tell)


class _Notices:
    """Logs each pair of hosts once, and prints the first pair for which the relay is a detour."""

    def __init__(self, start: Start):
        self._names = start.names
        self._hosts = [host for host in range(len(start.names)) for _ in ranks_of(start, host)]
        self._lock = threading.Lock()
        self._known: set[tuple[int, int]] = set()
        self._has_printed = False

    def tell(self, rank: int, other: int) -> None:
        low, high = sorted((self._hosts[rank], self._hosts[other]))
        with self._lock:
            if (low, high) in self._known:
                return
            self._known.add((low, high))
            # The first host's own traffic crosses its link once either way.
            is_news = low > 0 and not self._has_printed
            self._has_printed |= is_news
        text = f"{self._names[low]} and {self._names[high]} can't call each other"
        if is_news:
            say(f"{text}, so their traffic also takes the link of {self._names[0]}")
        else:
            explain(f"{text}, so they meet at the port of the invitation")
