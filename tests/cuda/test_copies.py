"""Each wait between thinwire's streams is needed: without it, one of these tests reads old values.

A test pauses the stream that must be waited for, and gives the others time to overtake it. Correct
code passes however long that takes.
"""

import contextlib
import threading
import time

import pytest
import standin
import torch

from thinwire.share._memory.copies import Download, _side_stream, uploaded
from thinwire.testing.processes import run_processes
from thinwire.wire.staging import HostCopy

GPU = torch.device("cuda", 0)
SIZE = 1000
HEAD_START = 0.2


@contextlib.contextmanager
def overtaken(stream):
    with standin.paused(stream):
        yield
        time.sleep(HEAD_START)


def pinned(value):
    return torch.full((SIZE,), value).pin_memory()


def a_download_waits_for_the_kernel_that_writes_its_tensor():
    x, into = pinned(0.0).cuda(), pinned(0.0)
    with overtaken(torch.cuda.current_stream()):
        download = Download(x.add_(1), into=into)
    return download.wait()[0]


def a_downloaded_tensors_memory_is_not_reused_early():
    x, into = pinned(1.0).cuda(), pinned(0.0)
    with overtaken(_side_stream(GPU)):
        download = Download(x, into=into)
        del x
        torch.zeros(SIZE, device=GPU)
    return download.wait()[0]


def a_kernel_waits_for_the_upload_that_it_reads():
    with overtaken(_side_stream(GPU)):
        return uploaded([pinned(1.0)], GPU, beside=True).clone()


def an_uploaded_tensors_memory_is_not_reused_early():
    with overtaken(torch.cuda.current_stream()):
        copy = uploaded([pinned(1.0)], GPU, beside=True).clone()
        uploaded([pinned(0.0)], GPU, beside=True)
    return copy


def another_thread_waits_for_a_copy_to_the_host():
    x, read = pinned(1.0).cuda(), pinned(0.0)
    with overtaken(torch.cuda.current_stream()):
        copy = HostCopy(x, into=[pinned(0.0)])
        reader = threading.Thread(target=lambda: read.copy_(copy.wait()[0]))
        reader.start()
    reader.join()
    return read


CASES = [
    a_download_waits_for_the_kernel_that_writes_its_tensor,
    a_downloaded_tensors_memory_is_not_reused_early,
    a_kernel_waits_for_the_upload_that_it_reads,
    an_uploaded_tensors_memory_is_not_reused_early,
    another_thread_waits_for_a_copy_to_the_host,
]


def total_of(rank, size, name):
    return globals()[name]().sum().item()


@pytest.mark.device(standin="4090")
@pytest.mark.parametrize("name", [case.__name__ for case in CASES])
def test_all_ones_arrive(name):
    assert run_processes(total_of, 1, name, deadline=600) == [SIZE]
