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
_BYTES = ir.VectorType(ir.IntType(8), LANES)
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
def add_e3m0_lanes(_, values, at, codes, start, scale):
    """Add what the bytes of `codes` from `start` on stand for to the `LANES` float32 from `at` on.
    Both must be there. See `few_bits.from_e3m0`."""
    narrow, wide = (ir.VectorType(ir.IntType(bits), LANES // 2) for bits in (8, 16))

    def generate(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        def each(number: int, kind: Any = _INTS) -> Any:
            return ir.Constant(kind, [number] * kind.count)

        source = _lanes_in(context, builder, signature, args, narrow, argument=2)
        pairs = builder.zext(builder.load(source, align=1), wide)
        pairs = builder.or_(pairs, builder.shl(pairs, each(4, wide)))  # a byte for each code
        code = builder.zext(builder.bitcast(pairs, _BYTES), _INTS)
        power = builder.and_(code, each(7))
        level = builder.shl(builder.add(power, each(120)), each(23))  # 2^(power − 7)
        level = builder.select(builder.icmp_unsigned("==", power, each(0)), each(0), level)
        level = builder.or_(level, builder.shl(builder.and_(code, each(8)), each(28)))
        added = builder.fmul(builder.bitcast(level, _FLOATS), _spread(builder, args[4]))
        place = _lanes_in(context, builder, signature, args, _FLOATS)
        builder.store(builder.fadd(builder.load(place, align=4), added), place, align=4)
        return context.get_dummy_value()

    return types.void(values, types.uint64, codes, types.uint64, types.float32), generate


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


@_in_place
def words_at(_, address, count):
    """An array of the uint16 at an address, which doesn't own them. `numba.carray` needs counted
    references."""
    kind = types.Array(types.uint16, 1, "C")

    def generate(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        array = context.make_array(kind)(context, builder)
        data = builder.inttoptr(args[0], array.data.type)
        context.populate_array(
            array, data=data, shape=[args[1]], strides=[_WORD(2)], itemsize=2, meminfo=None
        )
        return array._getvalue()

    return kind(types.int64, types.int64), generate


def _word_in(context: Any, builder: Any, signature: Any, args: Any) -> Any:
    return _lanes_in(context, builder, signature, args, _WORD)


def _lanes_in(
    context: Any, builder: Any, signature: Any, args: Any, kind: Any, argument: int = 0
) -> Any:
    """A pointer to `kind` in an array, at the index that the next argument gives."""
    data = context.make_array(signature.args[argument])(context, builder, args[argument]).data
    return builder.bitcast(builder.gep(data, [args[argument + 1]]), kind.as_pointer())
