"""The heap and its loans, and a link that uses them. Both ends are in this process."""

import gc
import random
import socket
import threading
import weakref

import pytest
import torch

from thinwire._base.system import shared_memory
from thinwire.share._memory import heap, partner
from thinwire.share._pool.feed import Feed, Update
from thinwire.share._transport.link import Link, LinkClosedError
from thinwire.share._transport.messages import FROM_FIRST, Note, pack, unpack
from thinwire.share._transport.shared_link import SharedLink
from thinwire.share._transport.uplink import Uplink

BOUND = 1 << 20
QUARTER = BOUND // 4 // 4
"""The values of float32 that fill a quarter of a heap."""


@pytest.fixture(autouse=True)
def small_heaps(monkeypatch):
    monkeypatch.setattr(heap, "default_bound", lambda: BOUND)
    monkeypatch.setattr(heap, "PIECE", 50_000)
    monkeypatch.setattr(heap, "own", None)
    yield
    partner.expected.clear()


class Hosts:
    def __init__(self):
        self.handles = partner.Lender().expect()
        self.first_host = partner.Partner.first_host(self.handles)
        self.links = []

    def connect(self):
        self.close()
        here, there = socket.socketpair()
        self.first = SharedLink(Link(here))
        self.joiner = SharedLink(Link(there), self.first_host)
        self.links = [self.first, self.joiner]
        for sender, receiver in [self.links, self.links[::-1], self.links]:
            carry(sender, receiver)

    def close(self):
        for link in self.links:
            link.close()


@pytest.fixture
def hosts():
    hosts = Hosts()
    hosts.connect()
    yield hosts
    hosts.close()


def post(link, *tensors):
    link.post(*pack(Note(text=""), tensors))


def receive(link):
    return unpack(link.receive(60).data, FROM_FIRST)[1]


def carry(sender, receiver, *tensors):
    post(sender, *tensors)
    return receive(receiver)


def is_lent(tensor):
    return any(segment.holds(tensor.data_ptr()) for segment in heap.segments())


def test_blocks_never_overlap_and_a_heap_that_is_freed_is_whole_again():
    own = heap.Heap(heap.new_region())
    chance = random.Random(0)
    blocks = []
    for step in range(600):
        if (block := own.allocate(chance.randint(1, BOUND // 8))) is not None:
            block[:] = step % 251
            blocks.append((block[::97], step % 251))  # a view keeps its block
        if block is None or chance.random() < 0.3:
            view, value = blocks.pop(chance.randrange(len(blocks)))
            assert (view == value).all()
    assert own.allocate(BOUND) is None
    blocks = block = view = None
    assert own.allocate(BOUND) is not None
    assert own.size == BOUND


def test_tensors_of_any_size_and_type_arrive_and_only_the_small_ones_use_the_connection(hosts):
    tensors = [
        torch.randint(99, (20_001,), dtype=torch.uint8),
        torch.randn(3),
        torch.zeros(0, 2),
        torch.randn(64, 128).T,
        torch.randn(9_001).bfloat16(),
        torch.tensor(True),
        torch.randn(2, dtype=torch.complex128),
    ]
    for sender, receiver in (hosts.links, hosts.links[::-1]):
        arrived = carry(sender, receiver, *tensors)
        assert list(map(torch.equal, arrived, tensors)) == [True] * 7
        assert list(map(is_lent, arrived)) == [True, False, False, True, True, False, False]
        assert arrived[-1].data_ptr() % 16 == 0
        assert receiver._link.bytes_received < 2000 < 70_000 < receiver.bytes_received


def test_a_frame_is_opened_while_the_links_thread_still_has_a_view_of_it(hosts, monkeypatch):
    post(hosts.joiner, torch.ones(QUARTER))
    frame = hosts.first._link.receive(60)
    monkeypatch.setattr(hosts.first._link, "receive", lambda _: frame)
    with memoryview(frame.data):
        assert receive(hosts.first)[0].sum() == QUARTER


def test_a_block_is_used_again_only_when_its_reader_has_let_go(hosts):
    (kept,) = carry(hosts.joiner, hosts.first, torch.ones(QUARTER))
    for step in range(20):
        assert is_lent(carry(hosts.joiner, hosts.first, torch.full((QUARTER,), step + 2.0))[0])
        carry(hosts.first, hosts.joiner)
    assert (kept == 1).all()


def test_a_joiner_that_sleeps_still_reads_what_it_was_sent_and_holds_nobody_up(hosts):
    for step in range(12):  # three times the heap
        post(hosts.first, torch.full((QUARTER,), float(step)))
    arrived = [receive(hosts.joiner)[0] for _ in range(12)]
    assert [tensor.unique().tolist() for tensor in arrived] == [[step] for step in range(12)]
    assert list(map(is_lent, arrived)) == [True] * 4 + [False] * 8


def test_tensors_beyond_the_bound_pass_in_pieces_and_keep_their_order(hosts):
    tensors = [torch.randn(3 * BOUND // 4 + 5), torch.randn(7), torch.randn(BOUND // 2)]
    post(hosts.joiner, *tensors)
    post(hosts.joiner, torch.ones(1))
    assert list(map(torch.equal, receive(hosts.first), tensors)) == [True] * 3
    assert receive(hosts.first)[0].tolist() == [1]
    assert hosts.first._link.bytes_received < 20_000
    assert hosts.first_host.heap.size <= BOUND + heap.NUM_SLOTS * shared_memory.GRANULE


def test_a_new_connection_frees_the_lost_loans_but_none_that_is_in_use(hosts):
    (kept,) = carry(hosts.joiner, hosts.first, torch.ones(QUARTER))
    post(hosts.joiner, *torch.zeros(3, QUARTER))  # which nobody receives
    hosts.connect()
    arrived = carry(hosts.joiner, hosts.first, *torch.full((4, QUARTER), 2.0))
    assert list(map(is_lent, arrived)) == [True, True, True, False]
    assert (kept == 1).all()


def test_the_end_of_a_joiners_process_frees_what_it_has_borrowed(hosts):
    own = partner.expected[hosts.handles.token].heap
    post(hosts.first, torch.zeros(4 * QUARTER))
    assert own.allocate(1) is None
    partner.forget(hosts.handles)
    assert own.allocate(BOUND) is not None


def test_frames_wait_behind_a_copy_that_is_under_way(hosts):
    values = torch.frombuffer(partner.expected[hosts.handles.token].heap.allocate(BOUND), dtype=int)
    may_arrive = threading.Event()
    hosts.first.hold(lambda: may_arrive.wait(60) and values.fill_(7))
    post(hosts.first, values)
    assert hosts.joiner.receive(0.02) is None
    may_arrive.set()
    assert (receive(hosts.joiner)[0] == 7).all()


@pytest.mark.parametrize("failing", ["grow", "map"])
@pytest.mark.survives("MemoryError")
def test_after_the_system_has_refused_memory_the_connection_serves(hosts, monkeypatch, failing):
    def refuse(*_):
        raise OSError("no memory for you")

    writer = hosts.first_host.heap.region
    reader = partner.expected[hosts.handles.token]._region
    monkeypatch.setattr(writer if failing == "grow" else reader, failing, refuse)
    with pytest.raises(LinkClosedError):
        carry(hosts.joiner, hosts.first, torch.ones(QUARTER))
    hosts.connect()
    assert "memory" in hosts.first.problem
    for sender, receiver in (hosts.links, hosts.links[::-1]):
        (arrived,) = carry(sender, receiver, torch.ones(QUARTER))
        assert (arrived.sum(), is_lent(arrived)) == (QUARTER, False)


def test_a_connection_without_the_token_gets_no_shared_memory():
    hosts = Hosts()
    hosts.first_host.token = "another"
    with pytest.raises(LinkClosedError, match="no local joiner"):
        hosts.connect()
    hosts.close()


def test_a_segment_is_unmapped_with_its_last_block():
    before = set(heap.segments())
    block = heap.Heap(heap.new_region()).allocate(100)
    gc.collect()
    assert len(set(heap.segments()) - before) == 1
    del block
    assert not set(heap.segments()) - before


def test_rounded_changes_are_kept_only_while_they_are_cheaper_than_all_weights():
    feed = Feed([torch.zeros(1024)])
    missed = []
    for _ in range(6):
        feed.stream.version += 1
        feed.keep(Update([[bytes(1000)]]), [0, feed.stream.version])
        missed.append(feed.missed(0))
    assert missed == [1000, 2000, 3000, 4000, 4096, 4096]
    assert (feed.since(5), feed.since(6), feed.missed(6)) == (None, [], 0)


def test_joiners_share_the_first_hosts_link_unless_their_frames_show_that_it_has_room():
    def shares(starts):
        uplink = Uplink()
        uplink.note([(10**7, start, start + 1.0) for start in starts])
        return uplink.share([1e7, 1e7])

    assert shares([1.0, 2.0]) == [5e6, 5e6]
    assert shares([1.0, 1.0]) == [1e7, 1e7]


def test_a_dead_joiners_memory_is_freed_although_its_link_is_still_held(hosts):
    post(hosts.joiner, torch.ones(QUARTER))
    frame = hosts.first.receive(60)
    joiner = partner.expected[hosts.handles.token]
    kept = [weakref.ref(x) for x in (joiner._region, *joiner._segments.values())]
    partner.forget(hosts.handles)
    assert [reference() is None for reference in kept] == [True, False]
    del frame
    assert kept[1]() is None


def test_a_heap_leaves_half_of_the_free_memory(monkeypatch):
    monkeypatch.setattr(heap, "memory_facts", lambda: (100 * BOUND, BOUND))
    own = heap.Heap(heap.new_region())
    assert own.allocate(BOUND * 3 // 4) is None
    assert own.allocate(BOUND // 4) is not None
