"""Shard 0's requests to the other shards: it tests and writes the whole model, and ends the run."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

import torch

from thinwire.errors import InputError
from thinwire.run.serve.handshake import dial
from thinwire.run.serve.job import AbstractSetup
from thinwire.run.serve.link import check_shard
from thinwire.run.serve.protocol import Collect, Offer, ProtocolError, RefusedError, State
from thinwire.wire._invitations.address import Address
from thinwire.wire.keys import Keys


class Peers:
    """The other shards.

    Args:
        addresses: of all shards, by index.
        offer: shard 0's.
        keys: shared by all shards.
        setup: the job.
        runs: the `Offer.run` of each shard that has been met; saved with shard 0's state.
    """

    def __init__(
        self,
        addresses: Sequence[Address],
        offer: Offer,
        keys: Keys,
        setup: AbstractSetup,
        runs: dict[int, str],
    ):
        self.runs = runs
        self._addresses = addresses
        self._offer = offer
        self._keys = keys
        self._setup = setup

    def collect(self, samples: int) -> list[torch.Tensor]:
        """Their parameters, in order; see `Collect`.

        Raises:
            ConnectionError: one is down.
            InputError: one belongs to another run.
        """
        return [self._ask(i, Collect(samples=samples))[1] for i in range(1, len(self._addresses))]

    def stop(self) -> None:
        """Tell those that are up that the run is over."""
        for shard in range(1, len(self._addresses)):
            with contextlib.suppress(ConnectionError):
                self._ask(shard, Collect(stop=True))

    def _ask(self, shard: int, request: Collect) -> tuple[torch.Tensor, ...]:
        address, count = self._addresses[shard], len(self._addresses)
        like = self._setup.params[self._setup.part(shard, count)]
        try:
            connection, offer = dial(address, self._keys, self._offer.timeout)
            with connection.socket:
                check_shard(offer, self._offer, shard, count, self.runs.get(shard))
                self.runs[shard] = offer.run
                connection.max_bytes = like.nbytes
                connection.send(request)
                _, tensors = connection.receive(State)
            forms = [(x.shape, x.dtype) for x in tensors[1:]]
            if not request.stop and forms != [(like.shape, like.dtype)]:
                raise ProtocolError("it sent parameters of the wrong size or dtype")
        except (ProtocolError, RefusedError) as error:
            raise InputError(f"shard {shard} at {address}: {error}") from None
        except (OSError, EOFError) as error:
            raise ConnectionError(f"waiting for shard {shard} at {address}: {error}") from None
        return tensors
