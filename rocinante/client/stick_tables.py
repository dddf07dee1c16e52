"""The API for HAProxy stick tables stored in the cluster (`client.sticks`). The types for tables, keys and data are in
`rocinante.stick_tables`."""

from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Final, NamedTuple

from rocinante.client.connection import Connection
from rocinante.client.constants import CLIENT_LIST_PAGE_RECORDS
from rocinante.client.key_events import EventKind
from rocinante.client.lag_monitor import LagProbe
from rocinante.client.log_watch import LogWatch
from rocinante.client.methods import ClientMethod
from rocinante.client.replication_wait import check_barrier_target, wait_applied
from rocinante.errors import Internal, InvalidArgument
from rocinante.pb.v1 import stick_pb2
from rocinante.stick_tables import StickError, StickTable, Value, constants, decode_data, read_table, table_bytes
from rocinante.stick_tables.batch import StickEntry, StickEntryColumns, decode_stick_columns, encode_entries
from rocinante.stick_tables.keys import escape_cli_argument
from rocinante.stick_tables.layout import DELETED_LENGTH

STICK_PUT: Final = ClientMethod("/rocinante.v1.Stick/Put", stick_pb2.PutSticksRequest, stick_pb2.PutSticksResponse)
STICK_LIST: Final = ClientMethod("/rocinante.v1.Stick/List", stick_pb2.ListSticksRequest, stick_pb2.ListSticksResponse)
STICK_TABLES: Final = ClientMethod(
    "/rocinante.v1.Stick/Tables", stick_pb2.StickTablesRequest, stick_pb2.StickTablesResponse
)
STICK_CLEAR: Final = ClientMethod(
    "/rocinante.v1.Stick/Clear", stick_pb2.ClearSticksRequest, stick_pb2.ClearSticksResponse
)
STICK_CLEAR_SERVER: Final = ClientMethod(
    "/rocinante.v1.Stick/ClearServer", stick_pb2.ClearServerRequest, stick_pb2.ClearServerResponse
)
STICK_INDEX_REQUEST: Final = stick_pb2.ListSticksRequest(table="rocinante/none", limit=1)
"""A list request that matches no entry. It is used because its response carries the cluster time and the log index."""
STICK_WATCH: Final = ClientMethod(
    "/rocinante.v1.Stick/Watch", stick_pb2.WatchSticksRequest, stick_pb2.WatchSticksResponse
)
_CACHED_DEFINITIONS_MAX: Final = 1_000


class PutSticksResult(NamedTuple):
    """The result of `client.sticks.put`."""

    entries: int
    index: int  # type: ignore[assignment]  # hides tuple.index
    """The log index of the last batch."""


class ClearSticksResult(NamedTuple):
    """The result of `client.sticks.clear`."""

    cleared: int
    """Number of existing entries that were cleared."""
    index: int  # type: ignore[assignment]  # hides tuple.index
    """The log index of the change."""


class StickTableInfo(NamedTuple):
    """The definition and size of one stick table from one source."""

    table: StickTable
    source: str
    """The load balancer that owns the entries, or "" if all load balancers share the table."""
    entries: int
    size_bytes: int
    """Approximate size of the entries in memory."""
    written_ms: int
    """Time of the last write, as Unix time in ms."""


class FoundStick(NamedTuple):
    """A stick table entry as returned by a read, with its table and source."""

    table: StickTable
    source: str
    """The load balancer that owns the entries, or "" if all load balancers share the table."""
    key: bytes
    """The key in binary form. `key_text` is its text form."""
    data: bytes
    """The entry's columns in encoded form."""
    ttl_ms: int | None
    """The remaining time to live, or None if the entry never expires."""
    written_ms: int
    """Time of the entry's last write, as Unix time in ms."""
    age_ms: int = 0
    """Time since the last write, according to the cluster's clock."""

    @property
    def key_text(self) -> str:
        return self.table.key_text(self.key)

    def values(self) -> Mapping[str, Value]:
        """Returns the entry's values by column name. Raises StickError if the data does not match the table
        definition."""
        return decode_data(self.table, self.data)


class StickPage(NamedTuple):
    """One page of stick table entries."""

    entries: tuple[FoundStick, ...]
    cursor: bytes
    """The cursor for the next page. Empty on the last page."""
    index: int  # type: ignore[assignment]  # hides tuple.index
    """The last log index that the node had applied when it read the page."""
    age_ms: int
    """For a stale read, the time since the node's last contact with a leader."""


class StickChange(NamedTuple):
    """The changes that one write made to a stick table."""

    kind: EventKind
    """PUT for written entries, or DELETE for cleared entries. RESET means that the reader must discard all entries
    because a snapshot follows. SYNCED marks the end of the snapshot."""
    index: int  # type: ignore[assignment]  # hides tuple.index
    """The log index of the write. In a snapshot, a lower bound on the log index that the tables reflect."""
    table: StickTable | None = None
    source: str = ""
    """The load balancer that owns the entries, or "" if all load balancers share the table."""
    entries: tuple[StickEntry, ...] = ()
    """The written entries of a PUT. If a key occurs twice, the later entry wins."""
    keys: tuple[bytes, ...] = ()
    """The cleared keys of a DELETE. Empty if the whole table was cleared."""
    writer: str = ""
    """The `writer` name that was passed to `put`."""
    datacenter: str = ""
    """The datacenter in which the write originated, or "" for this datacenter."""
    batch: StickEntryColumns | None = None
    """The encoded entries of a PUT. It replaces `entries` if the watch uses `batches`."""
    stamp: int = 0
    """The highest stamp in this change. A stamp is the approximate time of an entry's write, in microseconds since
    1970. An uncommitted change has no stamp yet, so this is the `seen` value of its writer."""
    is_uncommitted: bool = False
    """Whether the change is not committed yet. It is delivered again if and when it commits."""


@lru_cache(maxsize=_CACHED_DEFINITIONS_MAX)
def decode_table_definition(definition: bytes) -> StickTable:
    """Decodes a stick table definition from a response. Raises Internal."""
    try:
        table, unknown = read_table(definition)
    except StickError as error:
        raise Internal(
            f"cannot decode a stick table definition in the response ({error}): the client may be older than the node"
        ) from None
    if unknown:
        raise Internal(
            f"stick table {table.name} has unknown data types {unknown}: the client may be older than the node"
        )
    return table


def decode_stick_batch(batch: bytes) -> StickEntryColumns:
    """Decodes a batch of stick table entries from a response into columns. Raises Internal."""
    try:
        return decode_stick_columns(batch)
    except StickError as error:
        raise Internal(
            f"cannot decode the stick table entries in the response ({error}): the client may be older than the node"
        ) from None


def decode_entries(response: stick_pb2.ListSticksResponse) -> Iterator[FoundStick]:
    for message in response.batches:
        table = decode_table_definition(message.definition)
        for entry in decode_stick_batch(message.batch).entries():
            written_ms = entry.written_ms(table, response.now_ms)
            age_ms = max(0, response.now_ms - written_ms)
            yield FoundStick(table, message.source, entry.key, entry.data, entry.ttl_ms, written_ms, age_ms)


def decode_stick_changes(message: stick_pb2.StickBatch, index: int, *, batches: bool = False) -> Iterator[StickChange]:
    """Decodes one write into stick table changes. With `batches`, written entries stay encoded unless the write also
    cleared entries."""
    change = StickChange(
        EventKind.DELETE,
        index,
        decode_table_definition(message.definition),
        message.source,
        writer=message.writer,
        datacenter=message.datacenter,
        stamp=message.stamp,
        is_uncommitted=message.early,
    )
    if not message.batch:
        yield change
        return
    columns = decode_stick_batch(message.batch)
    if columns.stamps is not None:
        change = change._replace(stamp=int(columns.stamps.max()))
    if batches and (columns.stamps is None or not (columns.data_bytes == DELETED_LENGTH).any()):
        yield change._replace(kind=EventKind.PUT, batch=columns)
        return
    entries = tuple(columns.entries())
    if columns.stamps is None:
        entries = tuple([entry._replace(stamp=message.stamp) for entry in entries])
    else:
        cleared_by_stamp: dict[int, list[bytes]] = {}
        for entry in entries:
            if entry.is_deleted:
                cleared_by_stamp.setdefault(entry.stamp, []).append(entry.key)
        for stamp, keys in cleared_by_stamp.items():
            yield change._replace(keys=tuple(keys), stamp=stamp)
        if cleared_by_stamp:
            entries = tuple([entry for entry in entries if not entry.is_deleted])
    if entries:
        yield change._replace(kind=EventKind.PUT, entries=entries)


class StickWatch(LogWatch[StickChange, stick_pb2.WatchSticksResponse]):
    """An iterator over the changes of stick tables, in log order. A log entry is never split across responses.

    A change with `is_uncommitted` is delivered again after the commit. If the write fails, nothing follows."""

    _method = STICK_WATCH
    _lag_probe = LagProbe(STICK_LIST, STICK_INDEX_REQUEST)

    def __init__(
        self,
        connection: Connection,
        table: str,
        *,
        from_index: int,
        snapshot: bool,
        batches: bool = False,
        cleared: bool = False,
        early: bool = False,
        timeout_s: float | None = None,
        history: str = "",
    ) -> None:
        self._batches = batches
        request = stick_pb2.WatchSticksRequest(table=table, cleared=cleared, early=early)
        super().__init__(
            connection, request, from_index=from_index, snapshot=snapshot, timeout_s=timeout_s, history=history
        )

    def _create_snapshot_marker(self, kind: EventKind, index: int) -> StickChange:
        return StickChange(kind, index)

    def _extract_changes(self, response: stick_pb2.WatchSticksResponse) -> Iterator[StickChange]:
        for batch in response.batches:
            yield from decode_stick_changes(batch, batch.index or response.index, batches=self._batches)


_ENTRY_OVERHEAD_BYTES: Final = 8
"""Per-entry overhead in an encoded batch, in addition to the key and data."""


class StickTableClient:
    """The stick table API (`client.sticks`). Reads are linearizable by default. With `stale`, the node that receives
    the request serves it from its local tables."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def put(
        self,
        table: StickTable,
        entries: Iterable[StickEntry] | bytes,
        *,
        source: str = "",
        writer: str = "",
        seen: int = 0,
        uncommitted: bool = False,
        until: str = "committed",
        timeout_s: float | None = None,
    ) -> PutSticksResult:
        """Writes entries to a stick table, creating the table if it does not exist.

        When the call returns, the entries are committed: they survive the failure of any minority of the nodes, and
        every linearizable read and every watch sees them. After Unavailable, the current batch was definitely not
        written. After OutcomeUnknown, it may have been. Retrying is safe in both cases.

        - `entries`: the entries, or an encoded batch (`rocinante.stick_tables.batch`).
        - `source`: "" if all load balancers share the table, in which case the last write of an entry wins. Otherwise,
          the name of the load balancer that owns the entries, so that readers can sum the counters of several.
        - `writer`: a name that is passed to watchers, so that they can recognize their own writes.
        - `seen`: the highest `StickChange.stamp` of these entries that the writer knows. Entries cleared after it stay
          cleared and are not counted in the result. With 0, all entries are written.
        - `uncommitted`: delivers a small batch immediately to other clients' watches with `uncommitted`.
        - `until`: the same as for `client.flows.put`.

        More than 65,536 entries or 8 MiB are split into several batches, each of which is applied atomically and only
        once. Writing no entries does nothing.

        Raises InvalidArgument, Unavailable, OutcomeUnknown, ResourceExhausted, NotApplied, or FailedPrecondition if the
        cluster is only partially upgraded."""
        deadline = self._connection.caller.deadline(timeout_s)
        check_barrier_target(self._connection, until, deadline)
        try:
            definition = table_bytes(table)
        except UnicodeEncodeError:
            raise InvalidArgument("table", f"has a name that cannot be encoded as UTF-8: {table.name!r:.80}") from None
        written = index = 0
        for batch in (entries,) if isinstance(entries, bytes) else _encode_batches(entries):
            request = stick_pb2.PutSticksRequest(
                batch=batch, definition=definition, source=source, writer=writer, seen=seen, early=uncommitted
            )
            request.reader = self._connection.reader if uncommitted else ""
            response = self._connection.write(STICK_PUT, request, deadline)
            written, index = written + response.entries, response.index
        wait_applied(self._connection, index, until, deadline)
        return PutSticksResult(written, index)

    def get(
        self, table: str, key: str, *, stale: bool = False, timeout_s: float | None = None
    ) -> tuple[FoundStick, ...]:
        """Returns the entries for a key in the tables with this name, one per source.

        `key` is text: an address (`192.0.2.1`, `2001:db8::1`), a number, a string, hex digits, or a
        `FoundStick.key_text`. Raises NotFound if the table does not exist."""
        request = stick_pb2.ListSticksRequest(table=table, key=escape_cli_argument(key), one_key=True, stale=stale)
        return tuple(decode_entries(self._connection.read(STICK_LIST, request, timeout_s)))

    def page(
        self,
        table: str = "",
        *,
        source: str | None = None,
        server: str | None = None,
        limit: int = CLIENT_LIST_PAGE_RECORDS,
        cursor: bytes = b"",
        stale: bool = False,
        timeout_s: float | None = None,
    ) -> StickPage:
        """Returns one page of entries and the cursor for the next page. A page may be short or even empty and still
        have a cursor.

        `table` is a table name, or "" for all tables. `source` selects the entries of one source, and `server` selects
        the entries that stick to one server."""
        if limit < 1:
            raise InvalidArgument("limit", f"is {limit}, must be positive")
        request = stick_pb2.ListSticksRequest(
            table=table, source=source or "", one_source=source is not None, limit=limit, cursor=cursor, stale=stale
        )
        request.server = escape_cli_argument(server or "")
        response = self._connection.read(STICK_LIST, request, timeout_s)
        return StickPage(tuple(decode_entries(response)), response.cursor, response.index, response.age_ms)

    def list(
        self,
        table: str = "",
        *,
        source: str | None = None,
        server: str | None = None,
        page: int = CLIENT_LIST_PAGE_RECORDS,
        stale: bool = False,
        timeout_s: float | None = None,
    ) -> Iterator[FoundStick]:
        """Iterates over all entries of the tables with this name ("" for all tables), fetching them page by page.

        `source` and `server` are the same as for `page`. Entries written during the iteration may be missed.
        `timeout_s` applies to each page."""
        cursor = b""
        while True:
            result = self.page(
                table, source=source, server=server, limit=page, cursor=cursor, stale=stale, timeout_s=timeout_s
            )
            yield from result.entries
            cursor = result.cursor
            if not cursor:
                return

    def tables(
        self, table: str = "", *, stale: bool = False, timeout_s: float | None = None
    ) -> tuple[StickTableInfo, ...]:
        """Returns the stick tables with this name ("" for all tables), one per definition and source."""
        response = self._connection.read(
            STICK_TABLES, stick_pb2.StickTablesRequest(table=table, stale=stale), timeout_s
        )
        return tuple(
            StickTableInfo(
                decode_table_definition(info.definition), info.source, info.entries, info.size_bytes, info.written_ms
            )
            for info in response.tables
        )

    def clear(
        self,
        table: str,
        key: str | None = None,
        *,
        server: str | None = None,
        source: str | None = None,
        everything: bool = False,
        timeout_s: float | None = None,
    ) -> ClearSticksResult:
        """Clears one `key` in the tables with this name, or all entries that stick to `server`. With neither, it clears
        all entries, and `everything` must be true. `source` restricts this to one source.

        Earlier writes are not restored by replication from another datacenter. The agents remove the entries from their
        HAProxy instances, but an entry that is in use is written again. Raises NotFound if the table does not exist.

        Clearing by server takes several requests, and `timeout_s` applies to each. Entries written during that time may
        remain."""
        if server is not None:
            if key is not None or not server:
                raise InvalidArgument("server", "cannot be combined with a key" if server else "is empty")
            return self._clear_server(table, server, source, timeout_s)
        if key is None and not everything:
            raise InvalidArgument("key", "is missing: pass everything=True to clear all entries")
        request = stick_pb2.ClearSticksRequest(
            table=table,
            key=escape_cli_argument(key or ""),
            one_key=key is not None,
            source=source or "",
            one_source=source is not None,
            all=everything,
        )
        response = self._connection.write(STICK_CLEAR, request, timeout_s)
        return ClearSticksResult(response.cleared, response.index)

    def _clear_server(self, table: str, server: str, source: str | None, timeout_s: float | None) -> ClearSticksResult:
        request = stick_pb2.ClearServerRequest(
            table=table, server=escape_cli_argument(server), source=source or "", one_source=source is not None
        )
        cleared = 0
        while True:
            response = self._connection.read(STICK_CLEAR_SERVER, request, timeout_s)
            cleared += response.cleared
            if not response.cursor:
                return ClearSticksResult(cleared, response.index)
            request.cursor = response.cursor

    def watch(
        self,
        table: str = "",
        *,
        from_index: int = 0,
        history: str = "",
        snapshot: bool = False,
        batches: bool = False,
        cleared: bool = False,
        uncommitted: bool = False,
        timeout_s: float | None = None,
    ) -> StickWatch:
        """Watches the tables with this name ("" for all tables) for writes after the log index `from_index`, or from
        now on if it is 0. The returned iterator resumes on another node if its node fails. Expirations are not
        reported, because each entry carries its remaining time to live.

        - `history`: the `history` of the watch that reached `from_index`. If the cluster has since been wiped, restored
          or rolled back, the watch raises OutOfRange.
        - `snapshot`: delivers the current tables first. If such a watch falls behind, it receives them again. Without
          `snapshot`, it raises OutOfRange.
        - `batches`: delivers a `batch` instead of `entries`, for readers of millions of entries.
        - `cleared`: includes cleared entries in a snapshot for as long as another reader may still have them.
        - `uncommitted`: may also deliver entries written with `uncommitted` before their commit
          (`StickChange.is_uncommitted`).
        - `timeout_s`: the same as for `client.kv.watch`.
        """
        return StickWatch(
            self._connection,
            table,
            from_index=from_index,
            history=history,
            snapshot=snapshot,
            batches=batches,
            cleared=cleared,
            early=uncommitted,
            timeout_s=timeout_s,
        )


def _encode_batches(entries: Iterable[StickEntry]) -> Iterator[bytes]:
    """Encodes stick table entries into batches that respect the size limits. Raises InvalidArgument."""
    pending: list[StickEntry] = []
    size = 0
    for entry in entries:
        entry_bytes = len(entry.key) + len(entry.data) + _ENTRY_OVERHEAD_BYTES
        if pending and (
            len(pending) == constants.BATCH_ENTRIES_MAX or size + entry_bytes > constants.BATCH_BYTES_MAX - 64
        ):
            yield _encode_batch(pending)
            pending, size = [], 0
        pending.append(entry)
        size += entry_bytes
    if pending:
        yield _encode_batch(pending)


def _encode_batch(entries: list[StickEntry]) -> bytes:
    try:
        return encode_entries(entries)
    except StickError as error:
        raise InvalidArgument(error.field, error.problem) from None
