"""Where the codecs' time goes in one step of real size, on one core."""

from __future__ import annotations

import contextlib
import time
from collections import defaultdict
from collections.abc import Iterator

import torch

from thinwire.share._transport import stream as _stream

_LAYERS = 32
_WARM_UP = 3


def codec_times(values: int, bits: int, steps: int = 5) -> dict[str, list[float]]:
    """For each stage of an exchange, its seconds in each step."""
    torch.set_num_threads(1)
    params = [torch.randn(values // _LAYERS) for _ in range(_LAYERS)]
    weights = _stream.WeightStream(params)
    spans = weights.reference.spans
    copy = _stream.Reference(spans)
    gradients = _stream.GradientStream(copy)
    times: dict[str, list[float]] = defaultdict(list)

    @contextlib.contextmanager
    def stage(name: str) -> Iterator[None]:
        began = time.process_time()
        yield
        times[name].append(time.process_time() - began)

    for _ in range(_WARM_UP + steps):
        for param in params:
            param.grad = param.flip(0)
            param.sub_(param.grad, alpha=0.01)
        with stage("the first host encodes the weights"):
            weights.is_behind(params)
            packets = list(weights.update(params, bits, gap=1))
        with stage("the joiner decodes them"):
            for packet in packets:
                copy.follow(*packet, params[0].device)
        with stage("the joiner encodes its gradient"):
            parcels = [gradients.encode(i, params, 1.0, bits) for i in range(len(copy.groups))]
            answer = {packet[0].index: packet for x in parcels for packet in x.packets()}
            gradients.commit()
        with stage("the first host adds it"):
            _stream.verify_gradient(spans, answer)
            _stream.accumulate(params, _stream.gradients_in(spans, answer, params, 1.0))
    return {name: seconds[_WARM_UP:] for name, seconds in times.items()}
