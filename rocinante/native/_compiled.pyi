"""The C extension: bulk operations on flows, keys and stick table entries. `fallback` implements the same API in
Python.

No function accesses memory outside its arguments, whatever their values. Invalid arguments raise ValueError or
IndexError before anything is modified, unless a docstring states otherwise.

Batches have the format of docs/internals/flow-format.md. Row numbers are int64 values in any buffer. Calls on thousands
of records release the GIL, so no other thread may use a buffer that a call writes to.

A *position* identifies a change of a key: its main revision, and its sub revision within that.
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeAlias

from numpy.typing import NDArray

from rocinante.raft.types import EntryKind, Message, MessageType, RaftEntry
from rocinante.state.command import CommandOutcome, LogCommand, SessionCommand
from rocinante.state.kv.versions import Version, VersionChange

Buffer: TypeAlias = bytes | bytearray | memoryview | NDArray[Any]
Counts: TypeAlias = tuple[int, int, int, int, int, int]
EntryFormat: TypeAlias = tuple[int, bool, bytes]
"""A `StickEntryFormat` (`agents/haproxy/entry_codec.py`)."""

SOURCES: str
"""The hash of the C files that the extension was built from (`source_hash.py`)."""

# --- single flows

def flow_key(flow: tuple[object, ...], /) -> bytes | None:
    """Return the packed key of an IPv4 FlowTuple, or None for any other tuple and for one that has no valid key.

    The Python fallback always returns None."""

# --- HAProxy's peers protocol

def decode_stick_updates(
    data: bytes,
    offset: int,
    limits: tuple[int, int, int],
    entry_format: EntryFormat,
    update_id: int,
    server_names: Mapping[bytes, bytes],
    /,
) -> tuple[int, int, int, tuple[bytes, bytes, bytes, bytes, bytes]]:
    """Decode the consecutive update frames at `offset` into columns. Raises ValueError if an update is invalid.

    `limits` holds the size of the largest frame body, and the number of entries and the size of their keys and data at
    which to stop. Decoding also stops at a frame that is incomplete, too large or not an update. `update_id` is the ID
    of the previous update. A server field that is not empty is replaced, including its length, with
    `server_names[field]`. Unknown trailing fields are dropped.

    Returns the offset after the last update, its ID, the first explicit ID or -1, and the columns: key lengths
    (uint16), keys, data lengths (uint16), data, and TTLs (int64, or -1; empty if no update has one)."""

def encode_stick_updates(
    keys: bytes,
    slots: bytes,
    count: int,
    entry_format: EntryFormat,
    first_id: int,
    server_names: Mapping[bytes, bytes],
    newest_deadline_ms: int,
    expire_ms: int,
    rate_aging_threshold_ms: int,
    /,
) -> bytes:
    """Encode `count` (at least one) padded keys and slots (`agents/haproxy/entry_store.py`) as update frames.

    Every update has an explicit ID, because HAProxy 3.3 and later miscounts updates without one. An entry's age is the
    time from its deadline to `newest_deadline_ms`, the deadline of an entry written now. Updates carry the remaining
    TTL unless `expire_ms` is 0. Once an entry is `rate_aging_threshold_ms` old, its age is added to that of its rates.
    A server name is replaced, including its length, with `server_names[name]`. A cleared entry is sent with zeros, the
    server `server_names[b""]` and a TTL of 1 ms."""

def find_invalid_stick_data(lengths: bytes, joined: bytes, entry_format: EntryFormat, /) -> list[int]:
    """Return the indexes of the concatenated entry data that do not match the format. `lengths` holds uint16 values."""

def has_duplicates(lengths: bytes, joined: bytes, seed: int, /) -> bool:
    """Return whether any two of up to 65,536 concatenated keys are equal. `lengths` holds uint16 values. `seed` is a
    random number for the hash function."""

# --- Raft messages

def encode_message(
    kind: int,
    to: int,
    sender: int,
    term: int,
    log_index: int,
    log_term: int,
    entries: tuple[RaftEntry, ...],
    commit: int,
    reject: int,
    hint_index: int,
    hint_term: int,
    context: int,
    force: int,
    /,
) -> bytes | None:
    """Encode a PeerBatch with this one message, as `server/peers/codec.py` does.

    The concatenation of several results is also a PeerBatch. Returns None if the message is large or has a value that
    protobuf rejects. The Python fallback always returns None."""

def decode_batch(
    batch: Buffer,
    classes: tuple[type[Message], type[RaftEntry], tuple[MessageType | None, ...], tuple[EntryKind | None, ...]],
    /,
) -> list[Message] | None:
    """Decode the messages of a PeerBatch.

    Returns None if any message is not in the form that `encode_message` produces, fails validation, or has a type or an
    entry kind for which `classes` has None. The Python fallback always returns None."""

# --- flow batches

def is_canonical_packed(batch: Buffer, /) -> bool:
    """Return whether this is a packed batch in exactly the form that `pack` produces.

    `flows/columnar.py` can report why a batch is not."""

def has_invalid_records(batch: Buffer, /) -> bool:
    """Return whether any record of a packed batch violates the format."""

def find_invalid_record(batch: Buffer, /) -> int:
    """Return the index of the first record of a fixed-kind batch that violates the format, or -1 if all are valid."""

def is_valid_fixed(batch: Buffer, /) -> bool:
    """Return whether this is a fixed-kind batch that needs no further validation or conversion.

    All records must be valid, and the first must not be between IPv4-mapped addresses. The Python fallback always
    returns False."""

def parse_flow_objects(
    request: bytes, now_ms: int, name_bytes_max: int, data_bytes_max: int, /
) -> tuple[int, int, bytes, int] | None:
    """Return (batch kind, count, encoded records, number of expired ones) for the `flows` of a request.

    Returns None if any is invalid or unusually encoded, and always in the Python fallback."""

def encode_flow_objects(kind: int, records: Buffer, origin: bytes, /) -> list[bytes] | None:
    """Return the records of a batch as length-prefixed FlowRecord messages. Returns None in the Python fallback."""

def expand_flow_results(response: Buffer, /) -> bytes | None:
    """Return a serialized UpdateFlowsResponse with `results` in place of `applied` and `packed`.

    Returns None if these are malformed, and always in the Python fallback."""

def parse_flow_request(message: Buffer, /) -> tuple[int, int, int, int, int, bytes, bytes, bool] | None:
    """Return (lane, session, seq, ack, timeout_ms, flows, options, has_objects) of a usual WriteFlowsRequest.

    That is a small message with a valid request ID, and valid flows of one address family. Lanes 0 and 1 delete IPv4
    and IPv6 flows, and `flows` is the result of `encode_keys`. Lanes 2 and 3 update them, and `flows` is a fixed-kind
    batch. `options` are the unparsed fields that follow the flows. `has_objects` says that the flows were converted
    from protobuf messages. Returns None for any other message, and always in the Python fallback."""

def wrap_flow_response(seq: int, tag: int, response: bytes, suffix: bytes, /) -> bytes:
    """Return a WriteFlowsResponse with `response` in the field with this one-byte tag, followed by `suffix`."""

def decode_direct_frames(data: bytes | memoryview, bytes_max: int, /) -> list[tuple[int, bytes]] | None:
    """Return the stream and message of each direct frame.

    Returns None unless `data` consists of complete and valid direct frames, as most reads do."""

def fill_times(
    batch: bytes | memoryview, now_ms: int, updated_ms: int, timeouts: Buffer, zone_offsets: Buffer, /
) -> bytes | memoryview | None:
    """Return a fixed-kind batch with its missing update times and deadlines filled in (`flows/timeouts.py`).

    If `timeouts` is empty, no deadline is set. Returns None for any other kind, and always in the Python fallback."""

def evaluate_flow_writes(
    commands: list[LogCommand],
    first: int,
    stop: int,
    stores: list[tuple[str, tuple[Index, NDArray[Any], NDArray[Any]], bool, int, int]],
    now_ms: int,
    hold_ms: int,
    node_start_ms: int,
    is_linked: bool,
    tracks_changes: bool,
    neutral_renewals: bool,
    /,
) -> tuple[list[bytes], str, bytes, bytes, bytes, bytes, bytes] | None:
    """Evaluate the run of flow writes at the start of `commands[first:stop]` (`state/flow_write_runs.py`).

    A store is (origin, its index, slots and states, whether it is imported, its link's `source_ms` and `local_ms`), and
    `stores` is sorted by origin. Returns the fields of a `FlowWriteRun`, with b"" for a batch without records.
    Returns None if there is no run, and always in the Python fallback."""

def evaluate_flow_deletions(
    commands: list[LogCommand],
    first: int,
    kind: int,
    prefix: bytes,
    key_bytes: int,
    stores: tuple[tuple[Index, NDArray[Any], NDArray[Any]], ...],
    /,
) -> tuple[list[bytes], list[bytes]]:
    """Evaluate the run of deletions at the start of `commands[first:]` (`state/flow_deletion_runs.py`).

    Its commands have this kind, and bodies with `prefix` and keys of this length, 8,192 at most in total. A store is
    its index, slots and states. Returns the encoded outcome and the length-prefixed keys of each command. A repeated key
    counts at its first position."""

def unpack(batch: Buffer, /) -> bytes:
    """Convert a packed batch to the fixed-kind batch with the same records."""

def unpack_keys(batch: Buffer, keys: Buffer, /) -> None:
    """Write the keys of a packed batch contiguously to `keys`."""

def unpack_values(batch: Buffer, values: Buffer, /) -> None:
    """Write the values of a packed batch contiguously to `values`."""

def pack(batch: Buffer, /) -> bytes | None:
    """Pack a fixed-kind batch. Returns None if that saves nothing or exceeds the maximum ratio (`flows.packed`)."""

# --- rounds of flow writes. After an exception, these functions may have done part of their work.

def take_flow_requests(
    ready: deque[Any],
    passes: tuple[list[Any], ...],
    templates: Mapping[tuple[int, bytes], Any],
    get_guard: Callable[[Any], Callable[[Any, Any], bool] | None] | None,
    size_limits: tuple[int, int, int],
    default_timeout_s: float,
    deadline_s_min: float,
    /,
) -> tuple[list[Any], list[Any], float, float]:
    """Move the leading requests of the `ready` sources into `passes` (`server/api/grpc/flow_writes/rounds.py`).

    The position of a pass modulo 4 is its lane, and its members are (source, request, command). A source stops at a
    request that is unusual, has no template, expires before `deadline_s_min`, or that `get_guard(source)` rejects when
    called with the request and its template. `size_limits` has the sizes at which the round and a source stop, and the
    overhead of a request. Returns the sources with members, those without, and the earliest arrival and deadline."""

def append_flow_responses(
    members: list[Any],
    outcomes: list[Any],
    first: int,
    update_fields: bytes,
    deletion_fields: bytes,
    leader_field: bytes,
    /,
) -> int:
    """Append a WriteFlowsResponse to the `responses` of each member's source, and return where that stopped.

    Starts at the position `first`. Stops at a source whose `responses` is None, and at an outcome that is not the
    encoded result of the request's method. The Python fallback also stops at an update with objects."""

# --- log commands

def frame_commands(commands: Sequence[SessionCommand], /) -> list[bytes]:
    """Encode each command with its length prefix (`state/command.py`)."""

def unframe_commands(entry: bytes, offset: int, command: type[LogCommand], /) -> list[LogCommand] | None:
    """Decode the commands from `offset` on. Returns None for a malformed entry, and always in the Python fallback."""

def cache_new_outcomes(
    commands: Sequence[LogCommand],
    outcomes: Sequence[bytes],
    cached: list[CommandOutcome],
    sessions: OrderedDict[int, Any],
    stored: dict[tuple[int, int], bytes],
    now_ms: int,
    window_max: int,
    overhead_bytes: int,
    outcome: type[CommandOutcome],
    /,
) -> int:
    """Cache outcomes in the dictionaries of a `SessionTable`, and return by how many bytes its size has changed.

    Starts at the position `len(cached)`, and appends to `cached`. Stops at a command that its session rejects, that is
    not the latest of its session, or whose session has `window_max` outcomes. After an exception, the table may be
    inconsistent."""

# --- checksums

def supports_crc32() -> bool:
    """Return whether the CPU supports `crc32`. If not, `crc32` raises NotImplementedError."""

def crc32(data: Buffer, value: int = 0, /) -> int:
    """Compute the same checksum as zlib.crc32, five to ten times as fast."""

def crc32c(data: Buffer, value: int, /) -> int:
    """Compute CRC-32C, which zlib lacks. `value` is the CRC of the preceding data, as in `crc32`."""

# --- tables

def search(keys: Buffer, key_bytes: int, first: int, stop: int, patterns: Buffer, rows: Buffer, /) -> int:
    """Write the rows in [first, stop) whose key matches any pattern to `rows`, in order, and return their number.

    A pattern is a key followed by a mask of the bits that must be equal. `rows` must have capacity for the entire
    range."""

def write_packed(
    rows: Buffer,
    batch: Buffer,
    slots: Buffer,
    earliest: Buffer,
    states: Buffer,
    changed: Buffer,
    change: int | None,
    /,
) -> bytes:
    """Write the values of a packed batch into these rows of a table (`tables/rows.py` describes the arrays).

    Updates `slots`, `states` and the `earliest` deadlines, and stores `change` in `changed` unless it is None. If a row
    occurs more than once, the last value wins. Returns the rows whose deadline moved earlier, or no rows if `change` is
    None."""

def write_values(
    rows: Buffer,
    values: Buffer,
    slots: Buffer,
    earliest: Buffer,
    states: Buffer,
    changed: Buffer,
    change: int | None,
    /,
) -> bytes:
    """Like `write_packed`, for an array of values that are each as wide as a slot. The array may be strided."""

def save_rows(
    rows: Buffer, positions: Buffer, first: int, saved: int, arrays: tuple[Buffer, ...], copies: tuple[Buffer, ...], /
) -> int:
    """Append these rows of each array to the corresponding copy, which already has `saved` rows.

    Records where each row is saved in `positions` (uint32 per row, 1-based). Skips rows that are already saved, are
    before `first`, or are beyond the end of `positions`. Returns the new number of saved rows."""

def restore_rows(positions: Buffer, saved: int, copies: tuple[Buffer, ...], arrays: tuple[Buffer, ...], /) -> int:
    """Copy the saved rows back into `arrays`, which have one row per item of `positions`, and return their number."""

class Index:
    """A hash index from keys to row numbers.

    An index must not be used by two threads while one of them modifies it; a call that detects this raises
    RuntimeError. While another process modifies the arrays, a lookup may return a wrong result and must be retried.

    A bucket has eight slots and occupies one CPU cache line. A slot holds the 32-bit hash of a key (its *tag*) and its
    row number; the eight tags precede the eight rows. A key is read only if its tag matches. When a bucket is full, the
    row goes into the next bucket with a vacant slot, within the same page of 128 buckets. A lookup therefore continues
    past a full bucket and stops at one that is not full. Removing a row from a full bucket leaves a tombstone, so that
    rows in later buckets are still found. A sweep clears tombstones page by page, paced by the rate of removals.

    The index grows by linear hashing (Litwin, VLDB 1980): every few hundred new rows, one more page is split, so the
    index is never rebuilt at once. A split uses the next bit of the tags and reads neither rows nor keys of the table.
    Pages are split in order. With uniformly distributed tags, the last pages to be split would become twice as full as
    the others, and every page would need capacity for that. The tags are therefore skewed: the sooner a page is split,
    the more rows it gets (as in Martin's spiral storage, 1979).

    The hash is pair-multiply-shift (Thorup, "High speed hashing for integers and strings", 2015, section 3.4), which is
    strongly universal, followed by a bijective mixing step. Without that step, the hashes of consecutive keys, such as
    the ports of one client, form an arithmetic progression, which falls into only a few pages for one secret in several
    hundred.

    The Python fallback (`fallback/index.py`) uses the same array with a different layout."""

    def __new__(cls, keys: Buffer, buckets: Buffer, key_bytes: int, secrets: bytes, read_only: bool = False) -> Index:
        """Create an index over `keys`, the table's keys by row, to which the index also writes.

        `buckets` is a zero-filled uint32 array that the index owns; `count_index_cells` in `tables/mmap_array.py`
        computes its size. `secrets` must be `2 * key_bytes` random bytes."""

    counts: Counts
    """The state from which another index over the same arrays can resume: (level, split, tombstones, next page to
    sweep, removals since the last sweep, rows). The index has 2^level + split pages."""

    @property
    def pages(self) -> int:
        """The number of pages that occupy memory. A page has 128 buckets."""

    def find_one(self, key: bytes, /) -> int:
        """Return the row of a key, or -1 if it is missing."""

    def find(self, keys: Buffer, rows: Buffer, /) -> int:
        """Write the row of each key to `rows` (-1 if missing), and return the number found. `keys` may be strided."""

    def add(self, keys: Buffer, rows: Buffer, reused: Buffer, first: int, /) -> bytes:
        """Assign a row to each key for which `find` wrote -1, and store the key there.

        The index must not have changed since `find`. Rows are allocated from `reused`, then consecutively from `first`.
        All occurrences of a duplicate key get the row of the last occurrence, and the surplus rows are returned.

        Raises MemoryError, after adding some keys, if more keys share one hash than a page has slots. Only an attacker
        who knows the secrets can cause that."""

    def find_or_add(self, keys: Buffer, rows: Buffer, free: Buffer, first: int, states: Buffer, /) -> tuple[int, bytes]:
        """Combine `find` and `add`, with one probe per key.

        Rows are allocated from the end of `free` (uint32), then consecutively from `first`. `states` has one byte per
        row, nonzero for rows in the index. Returns the number of rows allocated, and the surplus rows among them."""

    def insert_one(self, row: int, key: bytes, /) -> None:
        """Assign a row to a key that is not in the index."""

    def remove(self, rows: Buffer, /) -> None:
        """Remove distinct rows from the index. Their keys stay in the table.

        Raises ValueError at the first row that is not in the index; the preceding rows remain removed."""

# --- write-ahead log

def encode_frame(
    segment_nonce: int, sequence: int, state: tuple[object, ...], meta: bytes, entries: tuple[RaftEntry, ...], /
) -> bytes | None:
    """Encode a WAL frame (`storage/wal_format.py`). Returns None if the frame is large or `crc32` is not supported.

    The Python fallback always returns None."""

class NativeWalWriter:
    """Passes writes to the WAL writer thread (`server/node/persistence/wal_writer.py`)."""

    def wake(self) -> None:
        """Wake the thread. If it is not waiting, its next `wait` returns immediately."""

    def claim(self) -> bool:
        """Claim the thread if it is idle, and return whether that succeeded.

        A claimed thread stays in `wait` until `submit` or `release`. The Python fallback always returns False."""

    def release(self) -> None:
        """End the claim and wake the thread."""

    def submit(self, fd: int, offset: int, frame: bytes, mark_fd: int, mark_offset: int, mark: bytes, /) -> None:
        """End the claim and have the thread write and sync `frame`, then write the high-water `mark`."""

    def wait(self) -> float | None:
        """Wait for work on the WAL writer thread, and execute a submitted write.

        Returns the duration of the write in seconds, or None if the thread was only woken. Raises OSError if the write
        failed."""

# --- on-disk keys

def encode_changes(changes: Sequence[VersionChange], latest: dict[bytes, Version], /) -> list[tuple[bytes, bytes]]:
    """Encode changes as the records that `state/kv/disk_layout.py` describes.

    `latest` has the last version of each key that was changed earlier in the same revision, and is updated."""

def decode_newest_versions(
    items: Sequence[tuple[bytes, bytes]],
    limit: bytes,
    last: bytes,
    pairs_max: int,
    version: type[Version],
    unread: bytes,
    /,
) -> list[tuple[bytes, Version]]:
    """Decode, for each key, the first of these "k" records whose encoded position does not sort before `limit`.

    Skips the key whose record prefix is `last`. The versions have the placeholder `unread` as their value."""

def encode_pairs(pairs: Sequence[tuple[bytes, Version]], field: int, keys_only: bool, /) -> bytes:
    """Encode versions, which must not be deletions, as the repeated KeyValue `field` of an etcd message."""

def gc_untrack_changes(changes: list[VersionChange], lists: dict[bytes, list[Version]], /) -> None:
    """Stop the garbage collector from tracking these changes and the version lists of their keys.

    They are long-lived and cannot be part of a reference cycle."""

class NativeVersionCache:
    """A memory-bounded cache of the newest version of each key, without values. When full, it evicts old versions."""

    def __new__(
        cls, bytes_max: int, secret: bytes, version: type[Version], unread: bytes, is_complete: bool
    ) -> NativeVersionCache:
        """Create an empty cache.

        `secret` must be 16 random bytes. `unread` is the placeholder for values. `is_complete` declares that no key
        exists yet."""

    def lookup(self, keys: Sequence[bytes], /) -> tuple[list[Version | None], list[int]]:
        """Return the newest version of each key (None if it does not exist), and the indexes of the cache misses."""

    def update(self, versions: Sequence[tuple[Any, ...]], /) -> None:
        """Store tuples that begin with a key and its newest version. None or a deletion removes the key."""

    def preload(self, versions: Sequence[tuple[Any, ...]], /) -> bool:
        """Like `update`, but only for keys that are not cached. Never evicts; returns False once the cache is full."""

    def mark_complete(self) -> None:
        """Declare that `preload` has received all keys.

        From then on, a key that is not cached does not exist, unless any key has been evicted."""

    def invalidate(self, keys: Sequence[bytes], /) -> None:
        """Mark the versions of these keys as unknown."""

class NativeLevelDb:
    """A LevelDB database. Each call does all its work without the GIL. Thread-safe until `close`.

    Methods raise OSError with LevelDB's error message."""

    def __new__(
        cls,
        address_of: Callable[[str], int],
        path: bytes,
        create: bool,
        *,
        cache_bytes: int,
        write_buffer_bytes: int,
        file_bytes: int,
        files_open: int,
        bloom_bits: int,
    ) -> NativeLevelDb:
        """Open a database. `address_of` resolves a function of LevelDB's C API by name, and may raise an exception."""

    def close(self) -> None: ...
    def lookup_times(self) -> tuple[float, float]:
        """Return when the last lookup finished, and the last that waited for the disk (`time.monotonic`; 0: never)."""

    def get(self, key: bytes, /) -> bytes | None: ...
    def get_all(self, keys: Sequence[bytes], /) -> list[bytes | None]:
        """Return the value of each key."""

    def seek_all(self, starts: Sequence[bytes], stops: Sequence[bytes], /) -> list[tuple[bytes, bytes] | None]:
        """Return the first item in each range [start, stop), or None where the range is empty."""

    def scan(
        self, start: bytes, stop: bytes, items_max: int, bytes_max: int, /
    ) -> tuple[list[tuple[bytes, bytes]], bool]:
        """Return the first items in [start, stop), and whether these are all.

        Stops after the item with which the total size of the values exceeds `bytes_max`."""

    def write(self, items: list[tuple[bytes, bytes]], removed: list[bytes], synced: bool, /) -> None:
        """Apply the puts and deletions atomically."""

    def size(self, start: bytes, stop: bytes, /) -> int:
        """Return the approximate on-disk size of a range."""

    def compact(self, start: bytes, stop: bytes, /) -> None:
        """Flush the memtable and compact the tables of a range."""

class DataFrameCodec:
    """Encodes and decodes the frames of one gRPC stream while it bypasses the HTTP/2 library.

    `decode` must be given all incoming bytes of the connection, also while the codec is stopped, so that it knows where
    frames begin."""

    def __new__(cls, preface_bytes: int, /) -> DataFrameCodec:
        """`preface_bytes` precede the first incoming frame."""

    def start(
        self, stream: int, receive_bytes: int, send_bytes: int, connection_increment: int, stream_increment: int, /
    ) -> bool:
        """Start with these limits for the DATA in each direction, and for the net growth of the two send windows.

        Returns False if it is already started, or if a frame or a header block has arrived in part."""

    def stop(self) -> tuple[int, int, int, int]:
        """Return the DATA bytes received and sent, and the sums of the WINDOW_UPDATE frames for the connection and for
        the stream."""

    def decode(self, data: bytes | memoryview, /) -> tuple[list[bytes], bytes] | None:
        """Return the messages in `data` and the bytes to send in reply, or None if all of it is left to the library.

        Accepts whole frames without flags, within the limits: DATA with whole uncompressed messages, WINDOW_UPDATE, and
        one PING after each `encode` or `take_activity`."""

    def encode(self, stream: int, messages: list[bytes], message_credit: int, /) -> bytes | None:
        """Return one DATA frame with all messages. `decode` then accepts up to `message_credit` messages.

        Returns None, without any effect, if the codec is not started for this stream or the messages do not fit."""

    def take_activity(self) -> tuple[bool, bool]:
        """Return whether anything was decoded, and whether anything was to be sent, since the last call."""

class SnapshotScanner:
    """Iterates over all key versions that are visible at any revision from `compacted` to `revision`.

    Yields encoded snapshot sections (`state/snapshot/encode.py`) and the number of versions in each. A section ends
    with the version that brings it to `limit` bytes. Reads and encodes without the GIL. Raises OSError."""

    def __new__(
        cls, keys: NativeLevelDb, values: NativeLevelDb, /, *, compacted: int, revision: int, limit: int
    ) -> SnapshotScanner:
        """`keys` holds the "k" records and `values` the "r" records (`state/kv/disk_layout.py`)."""

    def __iter__(self) -> SnapshotScanner: ...
    def __next__(self) -> tuple[bytes, int]: ...

class PositionScanner:
    """Iterates over the positions of the versions that `SnapshotScanner` finds, in chunks of about `limit`.

    Yields main revisions (int64), sub revisions (uint32) and one byte of flags for each position: 1 for a deletion, and
    2 for the newest version of its key."""

    def __new__(
        cls, keys: NativeLevelDb, values: NativeLevelDb, /, *, compacted: int, revision: int, limit: int
    ) -> PositionScanner: ...
    def __iter__(self) -> PositionScanner: ...
    def __next__(self) -> tuple[bytes, bytes, bytes]: ...

class RevisionScanner:
    """Iterates over the versions at sorted positions, encoded as in etcd's database.

    Yields chunks of items, each a database key followed by a KeyValue, and the size of each item (uint32). Every chunk
    but the last has at least `chunk_bytes`. Reads and encodes without the GIL. Raises OSError."""

    def __new__(
        cls, values: NativeLevelDb, main_revs: Buffer, sub_revs: Buffer, /, *, chunk_bytes: int
    ) -> RevisionScanner:
        """`main_revs` (int64) and `sub_revs` (uint32) are the positions."""

    def __iter__(self) -> RevisionScanner: ...
    def __next__(self) -> tuple[bytes, bytes]: ...

def receive_datagrams(fd: int, limit: int, /) -> list[bytes]:
    """Returns up to `limit` datagrams that are queued at a non-blocking socket, each truncated to 4 KiB. An empty one
    stands for datagrams that were lost (ENOBUFS). Raises OSError."""

def drop_obsolete_events(events: list[bytes], /) -> list[bytes]:
    """Returns conntrack events in their order, with only the last of consecutive TCP state changes of one entry. A
    short connection changes its state six times."""
