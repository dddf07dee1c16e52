"""Lists the keys and folders directly under a prefix. A *folder* stands for all keys that are equal up to the first
delimiter after the prefix.

The range is scanned once. A folder that extends past the current chunk is counted and skipped instead, so the cost of a
folder does not grow with its keys."""

from collections.abc import Iterator
from contextlib import suppress
from itertools import groupby, islice
from typing import NamedTuple

from rocinante.errors import ResourceExhausted
from rocinante.pb.etcd import rpc_pb2
from rocinante.state import constants
from rocinante.state.kv.revision_reader import KvView
from rocinante.state.kv.versions import VersionPair, add_key_values


class FolderPage(NamedTuple):
    """A page of keys and folders."""

    keys: rpc_pb2.RangeResponse
    """The keys that are in no folder."""
    folders: dict[bytes, int]
    """The number of keys in each folder."""
    remaining: int
    """The number of keys after this page."""
    next_key: bytes


class _Entry(NamedTuple):
    """One key, or a folder with its first key."""

    first: VersionPair
    folder: bytes = b""
    key_count: int = 1

    @property
    def end(self) -> bytes:
        return self.folder[:-1] + bytes([self.folder[-1] + 1]) if self.folder else self.first[0] + b"\0"


def read_folders(view: KvView, request: rpc_pb2.RangeRequest, prefix: bytes, delimiter: str) -> FolderPage:
    """Returns the first `request.limit` keys and folders of a range, or fewer if the values are large."""
    revision = view.resolve_revision(request.revision)
    entries = list(islice(_iter_entries(view, request, revision, len(prefix), delimiter.encode()), request.limit))
    pairs = [entry.first for entry in entries if not entry.folder]
    view.budget_bytes = constants.RANGE_TRUNCATE_BYTES
    included: list[VersionPair] = []
    with suppress(ResourceExhausted):  # `extend` keeps the pairs before the error
        included.extend(view.iter_for_response(pairs, keys_only=request.keys_only))
    if len(included) < len(pairs):
        entries = [entry for entry in entries if entry.first[0] < pairs[len(included)][0]]
    keys = rpc_pb2.RangeResponse(header=rpc_pb2.ResponseHeader(revision=view.revision))
    add_key_values(keys, included, keys_only=request.keys_only)
    folders = {entry.folder: entry.key_count for entry in entries if entry.folder}
    remaining = view.count(request.key, request.range_end, revision) - sum(entry.key_count for entry in entries)
    return FolderPage(keys, folders, remaining, entries[-1].end if remaining else b"")


def _iter_entries(
    view: KvView, request: rpc_pb2.RangeRequest, revision: int, prefix_bytes: int, delimiter: bytes
) -> Iterator[_Entry]:
    def find_folder(pair: VersionPair) -> bytes:
        offset = pair[0].find(delimiter, prefix_bytes + 1)
        return b"" if offset < 0 else pair[0][: offset + len(delimiter)]

    start = request.key
    while chunk := view.read_pairs(start, request.range_end, revision, constants.KV_CHUNK_KEYS, skip_values=True):
        entries: list[_Entry] = []
        for folder, group in groupby(chunk, find_folder):
            pairs = list(group)
            entries += [_Entry(pairs[0], folder, len(pairs))] if folder else map(_Entry, pairs)
        last = entries.pop()
        yield from entries
        start = last.end
        yield last._replace(key_count=view.count(last.first[0], start, revision)) if last.folder else last
