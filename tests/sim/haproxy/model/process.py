"""A model of one HAProxy process: its stick tables, its peers, and the effects of requests on them (src/stream.c)."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from rocinante.stick_tables import Column, Shape, StickTable

from .peers import PeersSection, ProcessEnv
from .table import U32_MASK, FrequencyCounter, StickEntry, TableModel
from .versions import HaproxyVersion


@dataclass(frozen=True, slots=True)
class HaproxyConfig:
    """The parts of `haproxy.cfg` that the model uses."""

    name: str
    """The `localpeer` name."""
    sections: Mapping[str, Sequence[str]]
    """`peers` section → names of its remote peers."""
    tables: Mapping[StickTable, str]
    """Table → its `peers` section."""
    servers: tuple[str, ...] = ()
    sticky_table: str = ""
    """Name of the table that `stick on src` uses."""
    tracked_table: str = ""
    """Name of the table that `track-sc0 src` uses."""
    size: int = 1_000_000
    """Maximum number of entries in each table."""


@dataclass(slots=True, eq=False)
class ClientRequest:
    client: bytes
    server: str
    tracked_entry: StickEntry | None = None
    is_finished: bool = False


@dataclass(slots=True, eq=False)
class HaproxyProcess:
    config: HaproxyConfig
    version: HaproxyVersion
    env: ProcessEnv
    has_old_process: bool = False
    """Whether the process from before a reload is still running."""
    tables: dict[str, TableModel] = field(init=False)
    sections: dict[str, PeersSection] = field(init=False)
    requests: list[ClientRequest] = field(default_factory=list)
    _round_robin_index: int = 0

    def __post_init__(self) -> None:
        now_ms = self.env.now_ms
        self.tables = {
            each.name: TableModel(each, self.config.size, self.version, now_ms) for each in self.config.tables
        }
        self.sections = {}
        for name, others in self.config.sections.items():
            tables = [self.tables[each.name] for each, section in self.config.tables.items() if section == name]
            section = PeersSection(name, tables, self.env, self.version, has_old_process=self.has_old_process)
            for other in others:
                section.add_peer(other)
            self.sections[name] = section

    def start(self) -> None:
        for section in self.sections.values():
            section.wake()

    def stop(self, on_stopped: Callable[[], None]) -> None:
        """Starts a soft stop: teaches all tables to the new process, then calls `on_stopped`."""
        remaining = list(self.sections.values())

        def on_teach_complete() -> None:
            remaining.pop()
            if not remaining:
                on_stopped()

        for section in self.sections.values():
            section.stop(on_teach_complete)

    # --- requests

    def start_request(self, client: bytes, is_up: Callable[[str], bool]) -> ClientRequest | None:
        """Chooses a server for a request and updates the counters. Returns None if no server is up."""
        server = ""
        if (sticky_table := self.tables.get(self.config.sticky_table)) is not None and (
            entry := sticky_table.find(client)
        ) is not None:
            stored_server = str(entry.values["server_key"])
            server = stored_server if stored_server in self.config.servers and is_up(stored_server) else ""
            sticky_table.touch_local(entry)
        if not server and not (server := self._pick_server(is_up)):
            return None
        request = ClientRequest(client, server)
        if (table := self.tables.get(self.config.tracked_table)) is not None and (
            entry := table.get_or_create(client)
        ) is not None:
            entry.ref_count += 1
            request.tracked_entry = entry
            self.add_to_counters(table, entry, {"conn_cur": 1, "conn_cnt": 1, "conn_rate": 1})
            self.add_to_counters(table, entry, {"http_req_cnt": 1, "http_req_rate": 1})
        self.requests.append(request)
        return request

    def _pick_server(self, is_up: Callable[[str], bool]) -> str:
        """Returns the next server that is up, in round-robin order, or "" if there is none."""
        for _ in self.config.servers:
            server = self.config.servers[self._round_robin_index % len(self.config.servers)]
            self._round_robin_index += 1
            if is_up(server):
                return server
        return ""

    def end(self, request: ClientRequest, *, got_response: bool = True) -> None:
        """Finishes a request. HAProxy stores the server only at this point, and only if it has responded."""
        self.requests.remove(request)
        request.is_finished = True
        sticky_table = self.tables.get(self.config.sticky_table) if got_response else None
        if sticky_table is not None and (entry := sticky_table.get_or_create(request.client)) is not None:
            entry.values["server_id"] = self.config.servers.index(request.server) + 1
            entry.values["server_key"] = request.server
            sticky_table.touch_local(entry)
        if (entry := request.tracked_entry) is not None:
            self.add_to_counters(self.tables[self.config.tracked_table], entry, {"conn_cur": -1})
            entry.ref_count -= 1

    # --- counters

    def add_to_counters(self, table: TableModel, entry: StickEntry, increments: Mapping[str, int]) -> None:
        for column in table.definition.columns:
            if step := increments.get(column.type.name, 0):
                value = entry.values[column.type.name]
                if column.type.shape is Shape.RATE:
                    entry.values[column.type.name] = self._add_to_rate(column, value, step)
                elif isinstance(value, int):
                    entry.values[column.type.name] = max(value + step, 0) & U32_MASK
        table.touch_local(entry)

    def _add_to_rate(self, column: Column, value: object, step: int) -> FrequencyCounter:
        assert isinstance(value, tuple)
        period_start_ms, current, previous = value
        elapsed_ms = self.env.now_ms() - period_start_ms
        if elapsed_ms >= column.period_ms:
            previous = current if elapsed_ms < 2 * column.period_ms else 0
            period_start_ms, current = self.env.now_ms() & ~1, 0
        return period_start_ms, current + step, previous

    # --- admin socket

    def set_entry(self, name: str, key: bytes, values: Mapping[str, int]) -> None:
        """Sets values of an entry, like `set table NAME key KEY data.gpt0 1`."""
        table = self.tables[name]
        if (entry := table.get_or_create(key)) is not None:
            entry.values.update(values)
            table.touch_local(entry)

    def clear_entry(self, name: str, key: bytes) -> None:
        """Removes an entry, like `clear table NAME key KEY`. Peers are not notified."""
        table = self.tables[name]
        if (entry := table.find(key)) is not None:
            table.remove(entry)

    def show_table(self, name: str) -> dict[bytes, StickEntry]:
        """Returns the entries of a table, like `show table NAME`."""
        self.tables[name].expire()
        return self.tables[name].entries
