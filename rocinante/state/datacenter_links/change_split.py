"""Splits the changes of a link's message by their flow keys, for two import commands with different limits.

All writes, deletions and expiry notes of a key stay in one part, in their order. The parts are therefore independent of
each other."""

from collections.abc import Callable, Iterator
from contextlib import suppress

from rocinante.flows import FlowError
from rocinante.flows.batch import Buffer, Mask, RawArray
from rocinante.flows.columnar import split_and_pack
from rocinante.state.datacenter_links.commands import (
    EXPIRED_KIND,
    OVER_KIND,
    decode_deletions,
    encode_link_change,
    iter_changes,
)
from rocinante.state.datacenter_links.import_filters import select_records
from rocinante.tables.events import FlowChangeKind
from rocinante.tables.flow_rows import ParsedFlowBatch, iter_batch_keys, parse_batch

KeySelector = Callable[[RawArray], Mask]


def iter_written_keys(changes: bytes) -> Iterator[RawArray]:
    """Yields the keys of the valid flow writes."""
    for kind, content in iter_changes(memoryview(changes)):
        if (batch := _parse_put(kind, content)) is not None:
            yield from iter_batch_keys(batch)


def split_changes(changes: bytes, select: KeySelector) -> tuple[bytes, bytes]:
    """Returns the changes of the selected flows, and all other changes, including the invalid ones."""
    selected: list[bytes] = []
    others: list[bytes] = []
    offset = 0
    for kind, content in iter_changes(memoryview(changes)):
        if content is None:
            others.append(changes[offset:])
            break
        encoded = encode_link_change(kind, content)
        offset += len(encoded)
        if parts := _select_payloads(kind, content, select):
            selected += (encode_link_change(kind, part) for part in parts)
            others += (encode_link_change(kind, part) for part in _select_payloads(kind, content, _invert(select)))
        else:
            others.append(encoded)
    return b"".join(selected), b"".join(others)


def _invert(select: KeySelector) -> KeySelector:
    return lambda keys: ~select(keys)


def _select_payloads(kind: int, content: memoryview, select: KeySelector) -> list[Buffer]:
    """Returns payloads of the same kind with only the selected flows of a change."""
    if (batch := _parse_put(kind, content)) is not None:
        is_affected = any(select(keys).any() for keys in iter_batch_keys(batch))
        part = select_records(batch, select) if is_affected else None
        return [] if part is None else split_and_pack(part.raw_batch)
    if kind in (FlowChangeKind.DELETE, OVER_KIND, EXPIRED_KIND) and (deletions := decode_deletions(content)):
        keys, updated_ms = deletions
        if (mask := select(keys)).any():
            return [bytes(content[:1]) + keys[mask].tobytes() + updated_ms[mask].astype(">u8").tobytes()]
    return []


def _parse_put(kind: int, content: memoryview | None) -> ParsedFlowBatch | None:
    if kind == FlowChangeKind.PUT and content is not None:
        with suppress(FlowError):
            return parse_batch(content)
    return None
