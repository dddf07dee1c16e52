"""Tests which stick entries the agent renews, with a fake socket table and clock."""

import asyncio

from rocinante.agents.haproxy.checked_servers import HaproxyServer
from rocinante.agents.haproxy.renewer import EntryRenewer, age_rates
from rocinante.agents.haproxy.tables import TableReplicaRegistry
from rocinante.backends.records import parse_backend_address
from rocinante.stick_tables import TYPES, Column, KeyType, StickTable, decode_data, encode_data
from rocinante.stick_tables.values import Rate

A, B = "10.0.0.5:80", "10.0.0.6:80"
COLUMNS = (Column(TYPES[0]), Column(TYPES[19]))
EXPIRE_S = 16
ALICE, BOB = bytes([192, 0, 2, 1]), bytes([192, 0, 2, 2])


class Host:
    """The replicator and the socket table of one agent."""

    is_ready = has_all_tables = True

    def __init__(self, key_type=KeyType.STRING):
        self.time_s = 1000.0
        self.tables = TableReplicaRegistry({})
        key_bytes = {KeyType.STRING: 33, KeyType.IPV4: 4, KeyType.IPV6: 16}[key_type]
        self.replica = self.tables.get_or_create(StickTable("app", key_type, key_bytes, 1000 * EXPIRE_S, COLUMNS), "")
        self.opened = {}
        self.peers = {}
        self.restart()

    def restart(self):
        servers = [HaproxyServer("127.0.0.1", A, "app/s1"), HaproxyServer("127.0.0.1", B, "app/s2")]
        self.renewer = EntryRenewer(self, lambda: servers, self, lambda: True)
        self.run(2)

    def now_s(self):
        return self.time_s

    def now_ms(self):
        return int(1000 * self.time_s)

    def rewrite_entries(self, replica, entries, is_local=False):
        if entries:
            replica.put(list(entries), list(entries.values()), self.now_ms(), None)

    def list_connections(self, backends, **_):
        found = {backend: {} for backend in backends}
        for cookie, (address, opened_s) in self.opened.items():
            found[parse_backend_address(address)][cookie] = int(1000 * (self.time_s - opened_s))
        return found

    def count_peers(self):
        return self.peers

    def request(self, key, server="s1", is_backlog=False):
        entries = {key: encode_data(self.replica.table, {"server_key": server})}
        self.renewer.record_uses(self.replica, entries, is_backlog)
        self.rewrite_entries(self.replica, entries)

    def connect(self, address=A):
        self.opened[len(self.opened) + 1] = address, self.time_s

    def run(self, seconds):
        """Advances the time, and returns the keys that are alive."""

        async def advance():
            for _ in range(seconds):
                self.time_s += 1
                await self.renewer.renew()
                self.replica.sweep_expired_entries(self.now_ms(), 1000)

        asyncio.run(advance())
        return {key for key, entry in self.replica.entries.items() if entry[0] is not None}


def test_entry_lives_as_long_as_its_connection():
    host = Host()
    host.request(b"earlier")
    host.run(8)
    host.request(b"connected")
    host.request(b"by address", A)
    host.request(b"other server", "s2")
    host.connect()
    host.run(8)
    host.request(b"later")
    assert host.run(3 * EXPIRE_S) == {b"connected", b"by address"}
    host.opened.clear()
    assert host.run(EXPIRE_S // 2) == {b"connected", b"by address"}
    assert host.run(EXPIRE_S) == set()


def test_restarted_agent_keeps_the_entries_of_older_connections():
    host = Host()
    host.request(b"connected")
    host.connect()
    host.run(5)
    host.restart()
    assert host.run(3 * EXPIRE_S) == {b"connected"}


def test_entry_that_haproxy_pushes_late_is_kept():
    host = Host()
    host.connect()
    host.run(10)
    host.request(b"connected", is_backlog=True)
    assert host.run(3 * EXPIRE_S) == {b"connected"}


def test_cleared_entry_is_not_renewed():
    host = Host()
    host.request(b"connected")
    host.connect()
    host.run(EXPIRE_S)
    host.replica.clear([b"connected"], host.now_ms())
    assert host.run(EXPIRE_S) == set()


def test_outdated_replica_is_not_written_back():
    host = Host()
    host.request(b"connected")
    host.connect()
    host.is_ready = False
    assert host.run(EXPIRE_S + 1) == set()


def test_only_connected_clients_are_renewed_if_keys_are_addresses():
    for key_type, prefix in [(KeyType.IPV4, b""), (KeyType.IPV6, bytes(10) + b"\xff\xff")]:
        host = Host(key_type)
        host.request(prefix + ALICE)
        host.request(prefix + BOB)
        host.connect()
        host.peers = {ALICE: 1}
        assert host.run(3 * EXPIRE_S) == {prefix + ALICE}


def test_client_that_uses_another_service_of_the_host_does_not_block_a_drain():
    host = Host(KeyType.IPV4)
    host.request(ALICE)
    host.connect(B)
    host.peers = {ALICE: 1}
    assert host.run(EXPIRE_S + 1) == set()


def test_client_behind_the_proxy_protocol_is_matched_by_time():
    host = Host(KeyType.IPV4)
    for client in (ALICE, BOB):
        host.request(client)
        host.connect()
    host.peers = {ALICE: 1, bytes([198, 51, 100, 1]): 1}
    assert host.run(3 * EXPIRE_S) == {ALICE, BOB}


def test_renewal_does_not_revive_a_rate():
    table = StickTable("app", KeyType.IPV4, 4, 60_000, (Column(TYPES[10], period_ms=10_000), COLUMNS[1]))
    name = TYPES[10].name
    data = encode_data(table, {name: Rate(1_000, 50, 0), "server_key": "s1"})
    assert decode_data(table, age_rates(table, data, 30_000)) == {name: Rate(31_000, 50, 0), "server_key": "s1"}
