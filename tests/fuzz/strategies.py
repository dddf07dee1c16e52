"""Hypothesis strategies for hostile input: mutated bytes, and arbitrary protobuf messages built from their
descriptors."""

from collections.abc import Sequence
from typing import Any, Final

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message
from hypothesis import strategies as st

BOUNDARY_VALUES: Final = [0, 1, 2, 3, 127, 128, 255, 256, 2**15, 2**16 - 1, 2**31 - 1, 2**31, 2**32 - 1, 2**32, 2**62,
                2**63 - 1, 2**63, 2**64 - 1]  # fmt: skip
"""Integers at which lengths, counts and signs change their meaning."""
BOUNDARY_BYTES: Final = [
    boundary.to_bytes(size, order)
    for boundary in BOUNDARY_VALUES
    for size in (1, 2, 4, 8)
    for order in ("big", "little")
    if boundary < 1 << 8 * size
]
TEXTS: Final = ["", "a", "\0", "é", "\U0001f600", "x" * 300, "../..", "%00", "1e999", "-1", "2" * 30]


@st.composite
def mutated_bytes(draw: st.DrawFn, seeds: Sequence[bytes], *, bytes_max: int = 4096) -> bytes:
    """Generates a seed with a few mutations: overwritten bytes, flipped bits, and ranges that are deleted, duplicated,
    inserted or spliced from another seed."""
    data = bytearray(draw(st.sampled_from(seeds)))
    for _ in range(draw(st.integers(0, 4))):
        offset = draw(st.integers(0, len(data)))
        end = min(len(data), offset + draw(st.sampled_from([0, 1, 1, 1, 2, 4, 8, 30])))
        match draw(st.integers(0, 7)):
            case 0:
                data[offset:end] = draw(st.sampled_from(BOUNDARY_BYTES))
            case 1:
                data[offset:end] = draw(st.binary(max_size=8))
            case 2:
                del data[offset:end]
            case 3:
                data[offset:offset] = data[offset:end]
            case 4:
                other = draw(st.sampled_from(seeds))
                cut = draw(st.integers(0, len(other)))
                data[offset:] = other[cut:]
            case 5 | 6:  # keeps the length, which most binary formats check first
                field = draw(st.sampled_from(BOUNDARY_BYTES) | st.binary(min_size=1, max_size=1))[: len(data) - offset]
                data[offset : offset + len(field)] = field
            case _ if offset < len(data):
                data[offset] ^= 1 << draw(st.integers(0, 7))
    return bytes(data[:bytes_max])


def hostile_bytes(seeds: Sequence[bytes], *, bytes_max: int = 4096) -> st.SearchStrategy[bytes]:
    """Generates mostly mutated seeds, and occasionally random bytes."""
    return (
        mutated_bytes(seeds, bytes_max=bytes_max) | mutated_bytes(seeds, bytes_max=bytes_max) | st.binary(max_size=64)
    )


def _integers(minimum: int, maximum: int) -> st.SearchStrategy[int]:
    boundaries = [
        boundary
        for boundary in [*BOUNDARY_VALUES, *(-boundary for boundary in BOUNDARY_VALUES)]
        if minimum <= boundary <= maximum
    ]
    return st.sampled_from(boundaries) | st.integers(minimum, maximum)


_SCALARS: Final[dict[int, st.SearchStrategy[Any]]] = {
    FieldDescriptor.CPPTYPE_INT32: _integers(-(2**31), 2**31 - 1),
    FieldDescriptor.CPPTYPE_INT64: _integers(-(2**63), 2**63 - 1),
    FieldDescriptor.CPPTYPE_UINT32: _integers(0, 2**32 - 1),
    FieldDescriptor.CPPTYPE_UINT64: _integers(0, 2**64 - 1),
    FieldDescriptor.CPPTYPE_DOUBLE: st.floats(),
    FieldDescriptor.CPPTYPE_FLOAT: st.floats(width=32),
    FieldDescriptor.CPPTYPE_BOOL: st.booleans(),
    FieldDescriptor.CPPTYPE_ENUM: st.sampled_from([0, 1, 2, 3, 99]),  # proto3 enums are open, so any number is valid.
}
_TEXT: Final = st.sampled_from(TEXTS) | st.text(max_size=8)
_BYTES: Final = st.sampled_from([b"", b"\0", b"a", b"b", b"\xff" * 40, bytes(1025)]) | st.binary(max_size=12)

FieldStrategies = dict[str, st.SearchStrategy[Any]]
"""Maps a field's full name (`rocinante.v1.Hello.sender`) to a strategy for its values, so that some messages pass
validation."""


def proto_messages[M: Message](
    message_type: type[M], overrides: FieldStrategies | None = None, *, depth: int = 3
) -> st.SearchStrategy[M]:
    """Generates arbitrary messages of a type, with optional fields, boundary integers and short lists. A field in
    `overrides` uses that strategy two times out of three."""
    return st.builds(message_type.FromString, _encoded_message(message_type.DESCRIPTOR, overrides or {}, depth))


def _encoded_message(descriptor: Any, overrides: FieldStrategies, depth: int) -> st.SearchStrategy[bytes]:
    return _message(descriptor, overrides, depth).map(lambda message: message.SerializeToString())


@st.composite
def _message(draw: st.DrawFn, descriptor: Descriptor, overrides: FieldStrategies, depth: int) -> Message:
    from google.protobuf.message_factory import GetMessageClass

    message = GetMessageClass(descriptor)()
    for field in descriptor.fields:
        if not draw(st.booleans()):
            continue
        if field.message_type is not None and depth <= 0:
            continue
        count = draw(st.sampled_from([0, 1, 1, 2, 5])) if field.is_repeated else 1
        for _ in range(count):
            value = draw(_field_value(field, overrides, depth))
            if field.message_type is not None:
                submessage = getattr(message, field.name).add() if field.is_repeated else getattr(message, field.name)
                submessage.CopyFrom(value)
                if not field.is_repeated:
                    submessage.SetInParent()
            elif field.is_repeated:
                getattr(message, field.name).append(value)
            else:
                setattr(message, field.name, value)
    return message


def _field_value(field: FieldDescriptor, overrides: FieldStrategies, depth: int) -> st.SearchStrategy[Any]:
    if field.message_type is not None:
        return _message(field.message_type, overrides, depth - 1)
    if field.cpp_type == FieldDescriptor.CPPTYPE_STRING:
        generic: st.SearchStrategy[Any] = _TEXT if field.type == FieldDescriptor.TYPE_STRING else _BYTES
    else:
        generic = _SCALARS[field.cpp_type]
    override = overrides.get(field.full_name)
    return generic if override is None else override | override | generic
