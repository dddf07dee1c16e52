"""Attributes the entries of HAProxy's stick tables to backends. Performs no I/O.

An entry names a server, and the HAProxy agents report which backend each name means. With `srvkey addr`, the name is
the backend's address. An entry with any other name could belong to any backend: its agent may not have seen that
server's check yet, and HAProxy falls back on the server's number for a name that it does not know. All sessions in such
a table are unknown."""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final, NamedTuple

from rocinante.backends.index import ServiceIndex
from rocinante.state.stick_tables.reads import ServerEntries

UNKNOWN: Final = "HAProxy's sessions are unknown: "
TableReader = Callable[[str], Mapping[str, ServerEntries] | None]
"""Returns a table's entries by server name, or None if the cluster has no such table."""


class StickSessions(NamedTuple):
    entries: int
    last_expiry_ms: int
    unknown: list[str]
    """Why there may be more."""


def collect_server_names(services: Iterable[ServiceIndex]) -> dict[str, set[str]]:
    """Returns the names that the reports explain in each table. Services can share a table."""
    names: dict[str, set[str]] = defaultdict(set)
    for service in services:
        for address, tally in service.backends.items():
            for statement in tally.statements:
                for stick_server in statement.entry.stick_servers:
                    table, _, name = stick_server.rpartition("/")
                    names[table] |= {name, address}
    return names


def count_stick_sessions(
    address: str, stick_servers: Collection[str], explained: Mapping[str, Collection[str]], read_table: TableReader
) -> StickSessions:
    """Counts the entries of the backend that HAProxy knows as `stick_servers`, each of which is TABLE/SERVER."""
    names_by_table: dict[str, set[str]] = defaultdict(lambda: {address})
    for stick_server in stick_servers:
        table, _, name = stick_server.rpartition("/")
        names_by_table[table].add(name)
    found: list[ServerEntries] = []
    unknown = []
    for table, names in sorted(names_by_table.items()):
        if not table:
            unknown.append(f"{UNKNOWN}its agent-send names no TABLE/SERVER")
        elif (servers := read_table(table)) is None:
            unknown.append(f"{UNKNOWN}the cluster has no stick table {table} with server names")
        else:
            found += [servers[name] for name in names & servers.keys()]
            if others := servers.keys() - explained.get(table, ()):
                unknown.append(f"{UNKNOWN}table {table} has entries for {min(others)!r:.80}, which no agent-send names")
    last_expiry_ms = max((item.last_expiry_ms for item in found), default=0)
    return StickSessions(sum(item.entries for item in found), last_expiry_ms, unknown)
