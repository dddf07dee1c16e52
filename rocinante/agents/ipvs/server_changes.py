"""Keeps the kernel's table and the records consistent when real servers are added and removed. Performs no I/O.

With `expire_nodest_conn=1`, the kernel drops the entries of a removed server without a sync message. That can mean two
things, and only the second ends the connections:

| Observation | Cause | Action |
| --- | --- | --- |
| the server returns, or its service or the address is removed too | keepalived restarts | install the entries again |
| the director keeps the address and the service, but not the server | the server has failed | end the records |

A server that remains in its holding service has not been removed, because it keeps its connections there."""

from rocinante.agents.ipvs.connection_table import ConnectionTable
from rocinante.agents.ipvs.constants import SERVER_RETURN_WAIT_MS
from rocinante.agents.ipvs.services import RealServer, Services


class ServerChangeTracker:
    """Compares successive readings of the kernel's services, and applies the differences to a `ConnectionTable`."""

    def __init__(self, table: ConnectionTable) -> None:
        self._table = table
        self._removed_at_ms: dict[RealServer, int] = {}
        """The servers whose records end unless they return in time."""

    def update(self, services: Services, now_ms: int, *, refresh_s: int, is_active: bool, drops_entries: bool) -> bool:
        """Applies a reading, and returns whether entries must be installed again.

        `is_active` means that the director holds a virtual address, and `drops_entries` is `expire_nodest_conn`."""
        table = self._table
        previous = table.services
        table.services = services
        servers = services.servers | services.holding_loads.keys()
        previous_servers = previous.servers | previous.holding_loads.keys()
        if is_active and drops_entries:
            self._removed_at_ms.update(dict.fromkeys(previous_servers - servers, now_ms))
            self._end_records_of_failed_servers(servers, now_ms)
        else:
            self._removed_at_ms.clear()
        added = (servers - previous_servers) | (services.servers - previous.servers)
        # If the servers were removed and added between two readings, only the number of connections shows it.
        if drops_entries and 2 * services.connection_count < previous.connection_count:
            expected = table.count_open_connections(servers, now_ms + 1000 * refresh_s)
            if 2 * services.connection_count < expected:
                added = servers
        if added:
            table.resend_to_servers({server.address for server in added})
            if drops_entries:
                table.restore_local_records(added)
        return bool(added)

    def _end_records_of_failed_servers(self, servers: set[RealServer], now_ms: int) -> None:
        failed = set()
        for server, removed_ms in list(self._removed_at_ms.items()):
            if server in servers or server.service not in self._table.services.methods:
                del self._removed_at_ms[server]
            elif now_ms - removed_ms >= SERVER_RETURN_WAIT_MS:
                del self._removed_at_ms[server]
                failed.add(server)
        if failed:
            self._table.end_local_connections(failed, now_ms)
