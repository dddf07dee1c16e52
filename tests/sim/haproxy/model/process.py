"""A model of one HAProxy process: its stick tables, its peers, and the effects of requests on them (src/stream.c)."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from rocinante.sticks import Column, Shape, StickTable

from .peers import Peers, Surroundings
from .table import U32, Entry, Rate, Table
from .versions import Version


@dataclass(frozen=True, slots=True)
class Config:
    """The parts of `haproxy.cfg` that the model uses."""

    name: str
    """The `localpeer` name."""
    sections: Mapping[str, Sequence[str]]
    """`peers` section → names of its remote peers."""
    tables: Mapping[StickTable, str]
    """Table → its `peers` section."""
    servers: tuple[str, ...] = ()
    sticky: str = ""
    """Name of the table that `stick on src` uses."""
    counted: str = ""
    """Name of the table that `track-sc0 src` uses."""
    size: int = 1_000_000
    """Maximum number of entries in each table."""


@dataclass(slots=True, eq=False)
class Request:
    client: bytes
    server: str
    counted: Entry | None = None
    is_over: bool = False


@dataclass(slots=True, eq=False)
class Process:
    config: Config
    version: Version
    surroundings: Surroundings
    follows: bool = False
    """Whether the process from before a reload is still running."""
    tables: dict[str, Table] = field(init=False)
    sections: dict[str, Peers] = field(init=False)
    requests: list[Request] = field(default_factory=list)
    _turn: int = 0

    def __post_init__(self) -> None:
        now_ms = self.surroundings.now_ms
        self.tables = {each.name: Table(each, self.config.size, self.version, now_ms) for each in self.config.tables}
        self.sections = {}
        for name, others in self.config.sections.items():
            tables = [self.tables[each.name] for each, section in self.config.tables.items() if section == name]
            section = Peers(name, tables, self.surroundings, self.version, follows=self.follows)
            for other in others:
                section.add(other)
            self.sections[name] = section

    def start(self) -> None:
        for section in self.sections.values():
            section.wake()

    def stop(self, ended: Callable[[], None]) -> None:
        """Starts a soft stop: teaches all tables to the new process, then calls `on_stopped`."""
        left = list(self.sections.values())

        def handed_over() -> None:
            left.pop()
            if not left:
                ended()

        for section in self.sections.values():
            section.stop(handed_over)

    # --- requests

    def begin(self, client: bytes, is_up: Callable[[str], bool]) -> Request | None:
        """Chooses a server for a request and updates the counters. Returns None if no server is up."""
        server = ""
        if (sticky := self.tables.get(self.config.sticky)) is not None and (entry := sticky.find(client)) is not None:
            known = str(entry.values["server_key"])
            server = known if known in self.config.servers and is_up(known) else ""
            sticky.touch(entry)
        if not server and not (server := self._next(is_up)):
            return None
        request = Request(client, server)
        if (table := self.tables.get(self.config.counted)) is not None and (entry := table.get(client)) is not None:
            entry.uses += 1
            request.counted = entry
            self.count(table, entry, {"conn_cur": 1, "conn_cnt": 1, "conn_rate": 1})
            self.count(table, entry, {"http_req_cnt": 1, "http_req_rate": 1})
        self.requests.append(request)
        return request

    def _next(self, is_up: Callable[[str], bool]) -> str:
        """Returns the next server that is up, in round-robin order, or "" if there is none."""
        for _ in self.config.servers:
            server = self.config.servers[self._turn % len(self.config.servers)]
            self._turn += 1
            if is_up(server):
                return server
        return ""

    def end(self, request: Request, *, is_answered: bool = True) -> None:
        """Finishes a request. HAProxy stores the server only at this point, and only if it has responded."""
        self.requests.remove(request)
        request.is_over = True
        sticky = self.tables.get(self.config.sticky) if is_answered else None
        if sticky is not None and (entry := sticky.get(request.client)) is not None:
            entry.values["server_id"] = self.config.servers.index(request.server) + 1
            entry.values["server_key"] = request.server
            sticky.touch(entry)
        if (entry := request.counted) is not None:
            self.count(self.tables[self.config.counted], entry, {"conn_cur": -1})
            entry.uses -= 1

    # --- counters

    def count(self, table: Table, entry: Entry, more: Mapping[str, int]) -> None:
        for column in table.definition.columns:
            if step := more.get(column.type.name, 0):
                value = entry.values[column.type.name]
                if column.type.shape is Shape.RATE:
                    entry.values[column.type.name] = self._counted(column, value, step)
                elif isinstance(value, int):
                    entry.values[column.type.name] = max(value + step, 0) & U32
        table.touch(entry)

    def _counted(self, column: Column, value: object, step: int) -> Rate:
        assert isinstance(value, tuple)
        began_ms, current, previous = value
        passed_ms = self.surroundings.now_ms() - began_ms
        if passed_ms >= column.period_ms:
            previous = current if passed_ms < 2 * column.period_ms else 0
            began_ms, current = self.surroundings.now_ms() & ~1, 0
        return began_ms, current + step, previous

    # --- admin socket

    def set(self, name: str, key: bytes, values: Mapping[str, int]) -> None:
        """Sets values of an entry, like `set table NAME key KEY data.gpt0 1`."""
        table = self.tables[name]
        if (entry := table.get(key)) is not None:
            entry.values.update(values)
            table.touch(entry)

    def clear(self, name: str, key: bytes) -> None:
        """Removes an entry, like `clear table NAME key KEY`. Peers are not notified."""
        table = self.tables[name]
        if (entry := table.find(key)) is not None:
            table.remove(entry)

    def shown(self, name: str) -> dict[bytes, Entry]:
        """Returns the entries of a table, like `show table NAME`."""
        self.tables[name].expire()
        return self.tables[name].entries
