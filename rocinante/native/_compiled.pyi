"""Functions for many flows and keys at once. `fallback` has the same in Python.

Whatever arguments a function in C gets, it reads and writes nothing outside them. A call that cannot be carried out
raises ValueError or IndexError before anything has changed, unless its docstring says otherwise.

Batches are those of docs/internals/flow-format.md. Rows are int64 numbers, in any buffer. Work on thousands of records
runs without the interpreter's lock, so no other thread may use the buffers that a call writes to.
"""

from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

from numpy.typing import NDArray

from rocinante.raft.types import Entry, EntryKind, Message, MessageType
from rocinante.state.kv.single_key import SingleWrite
from rocinante.state.kv.versions import Change, Version

Buffer: TypeAlias = bytes | bytearray | memoryview | NDArray[Any]
Counts: TypeAlias = tuple[int, int, int, int, int, int]

SOURCES: str
"""`sources.version_of` the C files that the module was compiled from."""

# --- single flows

def flow_key(flow: tuple[object, ...], /) -> bytes | None:
    """The packed key of a FlowTuple with IPv4 addresses. None for any other tuple, and for one that has no key. The
    function in Python always returns None."""

# --- messages between nodes

def encode_message(
    kind: int,
    to: int,
    sender: int,
    term: int,
    log_index: int,
    log_term: int,
    entries: tuple[Entry, ...],
    commit: int,
    reject: int,
    hint_index: int,
    hint_term: int,
    context: int,
    force: int,
    /,
) -> bytes | None:
    """A PeerBatch with only this message, as `server/peers/codec.py` encodes it. Several of them joined are one PeerBatch.
    None for a long message, or one with a value that protobuf refuses. The function in Python always returns None."""

def decode_batch(
    batch: Buffer,
    classes: tuple[type[Message], type[Entry], tuple[MessageType | None, ...], tuple[EntryKind | None, ...]],
    /,
) -> list[Message] | None:
    """The messages of a PeerBatch. None if one of them has another form than `encode_message` gives it, breaks a rule,
    or has a type or kind for which `classes` has None. The function in Python always returns None."""

# --- batches

def is_canonical_packed(batch: Buffer, /) -> bool:
    """Whether this is a packed batch in exactly the form that packing makes. `flows/columnar.py` can say what is wrong
    with one."""

def has_invalid_records(batch: Buffer, /) -> bool:
    """Whether a record of a packed batch breaks a rule of the format."""

def find_invalid_record(batch: Buffer, /) -> int:
    """The number of the first record that breaks a rule, in a batch of a fixed kind; -1: none does."""

def is_complete(batch: Buffer, /) -> bool:
    """Whether this is a batch of a fixed kind that can be stored as it is: no record breaks a rule, each has a deadline
    and an update time, and the first one is not between mapped IPv4 addresses. The function in Python always returns
    False."""

def unpack(batch: Buffer, /) -> bytes:
    """The batch of a fixed kind that has the records of a packed one."""

def unpack_keys(batch: Buffer, keys: Buffer, /) -> None:
    """Writes the keys of a packed batch, one after the other."""

def unpack_values(batch: Buffer, values: Buffer, /) -> None:
    """Writes the values of a packed batch, one after the other."""

def pack(batch: Buffer, /) -> bytes | None:
    """The packed form of a batch of a fixed kind. None if packing is not worth it (`flows.packed`)."""

# --- checksums

def supports_crc32() -> bool:
    """Whether this processor can compute `crc32`. If not, `crc32` raises NotImplementedError."""

def crc32(data: Buffer, value: int = 0, /) -> int:
    """Computes the same checksum as zlib.crc32, five to ten times as fast."""

def crc32c(data: Buffer, value: int, /) -> int:
    """Computes CRC-32C, which zlib does not have, in the same way."""

# --- tables

def search(keys: Buffer, key_bytes: int, first: int, stop: int, patterns: Buffer, rows: Buffer, /) -> int:
    """Writes the rows from `first` to `stop` - 1 whose key fits a pattern, in order, and returns their number. A
    pattern is a key followed by a mask: the key of a row must have the same bits where the mask has ones. `rows` must
    have room for all rows that are searched."""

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
    """Writes the values of a packed batch into these rows of a table: their slots and states, the `earliest` deadlines,
    and `change` unless it is None (`tables/rows.py` has the arrays). If a row is given several times, its last value
    stays. Returns the rows whose deadline becomes earlier; none if `change` is None."""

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
    """Writes values as `write_packed` does. Each value is as wide as a slot. Values may stand apart, as in an array of
    records."""

def save_rows(
    rows: Buffer, places: Buffer, first: int, kept: int, arrays: tuple[Buffer, ...], copies: tuple[Buffer, ...], /
) -> int:
    """Copies rows from each array into the copy beside it, behind the `kept` rows that are there already, and notes
    their places (uint32 for each row; 1 is the first). Leaves out rows that have a place already, rows before `first`,
    and rows behind the end of `places`. Returns how many rows the copies have now."""

def restore_rows(places: Buffer, kept: int, copies: tuple[Buffer, ...], arrays: tuple[Buffer, ...], /) -> int:
    """Copies the remembered rows back over the rows of `arrays`, which has as many rows as there are places. Returns
    how many it copied."""

class Index:
    """Finds the row of a key. Two threads must not use an index at once while one of them changes it: a call that
    notices this raises RuntimeError. While another process changes the arrays, a look-up may find something wrong, and
    the caller must look again.

    A bucket has eight lanes, and is one line of the processor's cache. Each lane has the 32-bit hash of a key (its
    *tag*), and the number of its row. First come the tags, then the rows. A key is read only if its tag is the same. If
    a bucket is full, the row goes into the next one with a free lane, within the same page of 128 buckets. So a look-up
    continues after a full bucket, and ends at one that is not full. When a row leaves a full bucket, its lane is
    therefore marked as *left*, not as free, so that the rows in later buckets are still found. A sweep frees such
    lanes, page by page, at the pace at which rows are removed.

    The index grows by linear hashing (Litwin, VLDB 1980). With every few hundred new rows, another page is split in
    two. So it never has to be rebuilt as a whole. A page is split by the next bit of its tags, without a look at the
    rows or the keys. Pages are split one after the other. With evenly spread tags, the last ones to be split would
    become twice as full as the others, and all pages would need space for that. So the tags are spread unevenly: the
    sooner a page is split, the more rows it gets (as in Martin's spiral storage, 1979).

    The hash is pair-multiply-shift (Thorup, "High speed hashing for integers and strings", 2015, section 3.4), which is
    strongly universal, mixed once more by a bijection: the hashes of consecutive keys, such as the ports of one client,
    are an arithmetic progression, and with one secret in some hundreds it would fall into few pages.

    The index in Python (`fallback/index.py`) uses the same array in another way."""

    def __new__(cls, keys: Buffer, buckets: Buffer, key_bytes: int, secrets: bytes, read_only: bool = False) -> Index:
        """`keys` are the table's keys, by row; the index writes to them. `buckets` (uint32, zeros) are the index's own,
        and have the size `words_for` of `tables/mmap_array.py`. `secrets`: random bytes, twice as many as a key has."""

    counts: Counts
    """(level, split, left, swept next, swept, rows): another index over the same arrays continues from them. An index
    of 2^level + split pages has `rows` rows, and `left` lanes that are marked as left."""

    @property
    def pages(self) -> int:
        """The number of pages that take memory. A page has 128 buckets."""

    def find_one(self, key: bytes, /) -> int:
        """The row of one key; -1: there is none."""

    def find(self, keys: Buffer, rows: Buffer, /) -> int:
        """Writes the row of each key, -1 if there is none. Returns how many were found. Keys may stand apart, as in an
        array of records."""

    def add(self, keys: Buffer, rows: Buffer, reused: Buffer, first: int, /) -> bytes:
        """Gives a row to each key for which `find` has written -1, provided that nothing has changed since. Takes the
        rows of `reused` first, then those from `first` on, and writes the keys there. If a key is given several times,
        all of them get the row of the last one, and the rows that no key has then are returned. Raises MemoryError,
        after some keys were added, if more keys have one hash than a page has lanes: only somebody who knows the
        secrets can cause that."""

    def find_or_add(self, keys: Buffer, rows: Buffer, free: Buffer, first: int, states: Buffer, /) -> tuple[int, bytes]:
        """Does `find`, and `add` for the keys that are missing, with one look at each key. Takes rows from the end of
        `free` (uint32), then from `first` on. `states` has a byte for each row, which is not 0 for rows in the index.
        Returns how many rows were taken, and those of them that no key has in the end."""

    def insert_one(self, row: int, key: bytes, /) -> None:
        """Gives a row to one key that has none."""

    def remove(self, rows: Buffer, /) -> None:
        """Takes rows out of the index, each given once. Their keys stay in the table. Raises ValueError for a row that
        is not in the index; the rows before it are out then."""

# --- the log

def encode_frame(
    use: int, sequence: int, state: tuple[object, ...], meta: bytes, entries: tuple[Entry, ...], /
) -> bytes | None:
    """The frame of a write, as `storage/wal_format.py` describes it. None for a large one. The function in Python always
    returns None."""

class NativeWalWriter:
    """Hands writes of the log to the thread `disk` (`server/node/persistence/wal_writer.py`)."""

    def wake(self) -> None:
        """Wakes the thread, or its next `wait` ends at once."""

    def claim(self) -> bool:
        """Whether the thread rests. Then it stays in `wait` until `submit` or `release` is called. The type in Python
        always returns False."""

    def release(self) -> None:
        """Ends the claim, and wakes the thread."""

    def submit(self, file: int, at: int, frame: bytes, mark: int, mark_at: int, slot: bytes, /) -> None:
        """Has the thread write the frame to this place of a file and sync it, and then write the slot of the mark.
        Ends the claim."""

    def wait(self) -> float | None:
        """Called by the thread. Returns how many seconds a write took that was handed over. None: somebody rang. Raises
        OSError if the write has failed."""

# --- writes of single keys

def parse_write(kind: int, request: Buffer, /) -> SingleWrite | None:
    """Reads the body of a command (`state/kv/single_key.py`). None: it is no write of a single key, or a larger one than
    old rules allow, or its fields are not in order. The function in Python always returns None."""

def parse_writes(entry: Buffer, /) -> tuple[list[tuple[int, int, int, int, list[SingleWrite]]], int]:
    """Reads the writes of single keys before the first other command of an entry. Most entries have nothing else.
    Returns runs of writes whose numbers follow on each other, and the place in the entry where they end. A run has the
    session, the first number, their common ack, the place of the first write, and the writes. The function in Python
    reads none."""

def count_writes(entry: Buffer, /) -> tuple[int, int]:
    """The number of the writes that `parse_writes` reads, and the place where they end."""

def encode_headers(revision: int, count: int, /) -> list[bytes]:
    """The headers of etcd's answers with nothing but this revision, and those with the next ones."""

# --- keys on the disk

def encode_changes(changes: Sequence[Change], latest: dict[bytes, Version], /) -> list[tuple[bytes, bytes]]:
    """The records of these changes, as `state/kv/records.py` describes them. `latest` has the last version of each key
    that the same revision has changed before, and gets those of these changes."""

def decode_newest_versions(
    items: Sequence[tuple[bytes, bytes]],
    limit: bytes,
    last: bytes,
    pairs_max: int,
    version: type[Version],
    unread: bytes,
    /,
) -> list[tuple[bytes, Version]]:
    """Of these records "k", the first one of each key whose place is not before `limit`, with `unread` as its value.
    Leaves out those whose name begins with `last`."""

def encode_pairs(pairs: Sequence[tuple[bytes, Version]], field: int, keys_only: bool, /) -> bytes:
    """These versions, which must not be deletions, as the field with this number of a message of etcd: a list of
    KeyValue."""

def gc_untrack_changes(changes: list[Change], lists: dict[bytes, list[Version]], /) -> None:
    """Takes these changes, and the lists of their keys' versions, out of the garbage collector's sight. They stay for
    long, and cannot be part of a cycle."""

class NativeVersionCache:
    """The newest version of many keys, without their values, in a bounded part of the memory. When that is full, it
    forgets the oldest ones."""

    def __new__(
        cls, bytes_max: int, secret: bytes, version: type[Version], unread: bytes, is_complete: bool
    ) -> NativeVersionCache:
        """`secret`: 16 random bytes. `is_complete` says that no key exists yet. `unread` stands for the values."""

    def lookup(self, keys: Sequence[bytes], /) -> tuple[list[Version | None], list[int]]:
        """The newest version of each key; None if it does not exist. Then the numbers of the keys for which this is not
        known."""

    def update(self, versions: Sequence[tuple[Any, ...]], /) -> None:
        """Takes tuples that begin with a key and its newest version. None, or a deletion: the key does not exist."""

    def preload(self, versions: Sequence[tuple[Any, ...]], /) -> bool:
        """Does the same for the keys of which nothing is known. Returns False when there is no more room: nothing is
        forgotten for them."""

    def mark_complete(self) -> None:
        """Call it when `preload` has had all keys. From then on a key that is not known does not exist, unless one was
        forgotten meanwhile."""

    def invalidate(self, keys: Sequence[bytes], /) -> None:
        """Forgets what it knows of these keys."""

class NativeLevelDb:
    """A database of LevelDB. Each call does all of its work without the interpreter's lock. Any thread may use it until
    `close`. Raises OSError with LevelDB's text."""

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
        """`address_of` returns the address of a function of LevelDB's C interface, and may raise an exception."""

    def close(self) -> None: ...
    def lookup_times(self) -> tuple[float, float]:
        """When the last look-up ended, and the last one that had to wait for the disk (`time.monotonic`; 0: never)."""

    def get(self, key: bytes, /) -> bytes | None: ...
    def get_all(self, keys: Sequence[bytes], /) -> list[bytes | None]:
        """The value of each key."""

    def seek_all(self, starts: Sequence[bytes], stops: Sequence[bytes], /) -> list[tuple[bytes, bytes] | None]:
        """For each start, the first item from there on, before the stop at the same place."""

    def scan(
        self, start: bytes, stop: bytes, items_max: int, bytes_max: int, /
    ) -> tuple[list[tuple[bytes, bytes]], bool]:
        """The first items from `start` on, before `stop`, and whether these are all. Ends after the item with which the
        values pass `bytes_max`."""

    def write(self, items: list[tuple[bytes, bytes]], removed: list[bytes], synced: bool, /) -> None:
        """Writes all items and removals, or none."""

    def size(self, start: bytes, stop: bytes, /) -> int:
        """The approximate size of a range on the disk."""

    def compact(self, start: bytes, stop: bytes, /) -> None:
        """Merges the tables of a range, and writes everything that is in memory."""

class SnapshotScanner:
    """Yields all versions of keys that reads from `compacted` to `revision` can see, encoded for sections of a snapshot
    (`state/snapshot/encode.py`), and the number of versions in each. A section ends with the version that gives it the size
    `limit`. Reads and encodes without the interpreter's lock. Raises OSError."""

    def __new__(
        cls, keys: NativeLevelDb, values: NativeLevelDb, /, *, compacted: int, revision: int, limit: int
    ) -> SnapshotScanner:
        """`keys` has the records "k", and `values` the records "r" (`state/kv/records.py`)."""

    def __iter__(self) -> SnapshotScanner: ...
    def __next__(self) -> tuple[bytes, int]: ...

class PositionScanner:
    """Yields where the same versions are, in parts of about `limit`: their revisions (int64), their numbers in these
    (uint32), and a byte for each with 1 for a deletion and 2 for the newest version of its key."""

    def __new__(
        cls, keys: NativeLevelDb, values: NativeLevelDb, /, *, compacted: int, revision: int, limit: int
    ) -> PositionScanner: ...
    def __iter__(self) -> PositionScanner: ...
    def __next__(self) -> tuple[bytes, bytes, bytes]: ...

class RevisionScanner:
    """Yields the versions at these places, which are in order, as etcd's database has them: the names and messages of
    some, and the size of each with its name (uint32). Each part has at least `chunk_bytes`, but for the last one. Reads
    and encodes without the interpreter's lock. Raises OSError."""

    def __new__(cls, values: NativeLevelDb, mains: Buffer, subs: Buffer, /, *, chunk_bytes: int) -> RevisionScanner:
        """`mains` (int64) and `subs` (uint32) are the places."""

    def __iter__(self) -> RevisionScanner: ...
    def __next__(self) -> tuple[bytes, bytes]: ...
