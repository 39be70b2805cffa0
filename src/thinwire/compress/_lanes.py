"""What numba has no words for: many elements at once, with a bit for each as answer, and eight
bytes at once wherever they begin.

A loop that asks "is any of these a candidate, and which" is not vectorised by a compiler. Here the
answer for `LANES` elements is one number, whose set bits are their places.
"""

from __future__ import annotations

from typing import Any

from llvmlite import ir
from numba.core import cgutils, types
from numba.extending import intrinsic

LANES = 64
"""Elements at a time: as many as an integer has bits."""

_FLOAT, _INT, _WORD = ir.FloatType(), ir.IntType(32), ir.IntType(LANES)
_FLOATS, _INTS = ir.VectorType(_FLOAT, LANES), ir.VectorType(_INT, LANES)
_MAGNITUDE = 0x7FFFFFFF
"""All bits of a float32 but its sign. As integers, magnitudes are in the same order, NaN last."""


def _in_place(write: Any) -> Any:
    """A function whose calls are replaced by the instructions that `write` gives; its first
    argument is numba's own."""
    return intrinsic(write)


def _spread(builder: Any, x: Any) -> Any:
    """The same number in every lane."""
    nothing = ir.Constant(ir.VectorType(x.type, LANES), ir.Undefined)
    first = builder.insert_element(nothing, x, ir.Constant(_INT, 0))
    return builder.shuffle_vector(first, nothing, ir.Constant(_INTS, [0] * LANES))


@_in_place
def add_lanes(_, memory, grad, scale, out, at, threshold):
    """`out = memory + scale · grad` for the `LANES` elements from `at` on, which must be there.

    Args:
        memory: float32 array.
        grad: as well.
        scale: float32.
        out: as the memory, which it may be.
        at: uint64.
        threshold: float32, >= 0.

    Returns:
        uint64: a bit for each sum that is not below the threshold in magnitude, NaN included.
    """
    signature = types.uint64(memory, grad, types.float32, out, types.uint64, types.float32)

    def generate(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        def lanes_of(argument: int) -> Any:
            array = context.make_array(signature.args[argument])(context, builder, args[argument])
            start = builder.gep(array.data, [args[4]])
            return builder.bitcast(start, _FLOATS.as_pointer())

        def load(argument: int) -> Any:
            loaded = builder.load(lanes_of(argument))
            loaded.align = 4  # a layer begins anywhere
            return loaded

        added = builder.fmul(load(1), _spread(builder, args[2]), flags=("contract",))
        total = builder.fadd(load(0), added, flags=("contract",))
        builder.store(total, lanes_of(3)).align = 4
        magnitude = builder.and_(
            builder.bitcast(total, _INTS), ir.Constant(_INTS, [_MAGNITUDE] * LANES)
        )
        limit = _spread(builder, builder.bitcast(args[5], _INT))
        return builder.bitcast(builder.icmp_unsigned(">=", magnitude, limit), _WORD)

    return signature, generate


@_in_place
def lowest_bit(_, word):
    """The place of the lowest bit that is set, as uint64; `word`, uint64, has one."""

    def generate(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        return builder.cttz(args[0], ir.Constant(ir.IntType(1), 1))

    return types.uint64(types.uint64), generate


@_in_place
def load_word(_, data, at):
    """Eight bytes as a uint64, the first one lowest; from `at`, uint64, on they must be there."""

    def generate(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        word = builder.load(_word_in(context, builder, signature, args))
        word.align = 1
        return word

    return types.uint64(data, types.uint64), generate


@_in_place
def store_word(_, data, at, word):
    """Write what `load_word` would read."""

    def generate(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        builder.store(args[2], _word_in(context, builder, signature, args)).align = 1
        return context.get_dummy_value()

    return types.void(data, types.uint64, types.uint64), generate


@_in_place
def fma(_, a, b, c):
    """`a · b + c` in float32, rounded once on every processor."""

    def generate(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        return builder.fma(*args)

    return types.float32(types.float32, types.float32, types.float32), generate


@_in_place
def prefetch(_, data, at):
    """Begin to load an element into the cache; `at` may lie outside the array."""

    def generate(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        address = builder.bitcast(_word_in(context, builder, signature, args), cgutils.voidptr_t)
        kind = ir.FunctionType(ir.VoidType(), [address.type, _INT, _INT, _INT])
        call = builder.module.declare_intrinsic("llvm.prefetch", [address.type], kind)
        builder.call(call, [address, _INT(0), _INT(2), _INT(1)])  # to read, into L2, data
        return context.get_dummy_value()

    return types.void(data, types.int64), generate


def _word_in(context: Any, builder: Any, signature: Any, args: Any) -> Any:
    data = context.make_array(signature.args[0])(context, builder, args[0]).data
    return builder.bitcast(builder.gep(data, [args[1]]), _WORD.as_pointer())
