"""A continuous load of key, flow and stick table writes, which remembers what the cluster has acknowledged."""

import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Final, Self

from rocinante.client import Client, FlowAffinity
from rocinante.flows import FlowRecord, FlowTuple
from tests.support.cluster import Cluster
from tests.support.link_data import WEB_TABLE, make_stick_entry, read_stick_table

TIMEOUT_S: Final = 60
FIRST_BACKEND: Final = "10.0.0.1:80"
SECOND_BACKEND: Final = "10.0.0.2:80"
_ROUND_INTERVAL_S: Final = 0.25


class WriteLoad:
    """Writes in a thread while its context is open. `site` (1 to 9) separates the flows of several loads."""

    def __init__(self, cluster: Cluster, site: int) -> None:
        self._cluster = cluster
        self._site = site
        self._stop = threading.Event()
        self._executor = ThreadPoolExecutor(1)
        self.rounds = 0
        self.round_lock = threading.Lock()
        """Held during each round of writes. Acquire it to pause the load."""
        self.keys: list[str] = []
        """The acknowledged keys, each of which was written once."""
        self._records: dict[FlowTuple, FlowRecord | None] = {}
        """The last acknowledged record of each flow, including its deadline, or None if the flow must end."""
        self._backends: dict[FlowTuple, str] = {}
        """The backends that the affinity has assigned."""

    def __enter__(self) -> Self:
        self._result = self._executor.submit(self._run)
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._executor.shutdown()
        self._result.result()

    def _run(self) -> None:
        with (
            Client(self._cluster.endpoints(), timeout_s=TIMEOUT_S) as client,
            client.flows.affinity(ttl="1h", timeout_s=TIMEOUT_S, port=443) as affinity,
            # Its requests time out, so it also sends delayed writes.
            client.flows.affinity(ttl="1h", timeout_s=0.001, port=444) as impatient,
        ):
            while not self._stop.wait(_ROUND_INTERVAL_S):
                with self.round_lock:
                    key = f"load/{self.rounds}"
                    client.kv.put(key, "value", ttl=3_600 if self.rounds % 2 else None)
                    self.keys.append(key)
                    self._write_records(client)
                    self._assign_backends(affinity, 443)
                    self._assign_backends(impatient, 444)
                    client.sticks.put(WEB_TABLE, [make_stick_entry(self.rounds, "s1")])
                    self.rounds += 1
            # After fallbacks, `close` waits only for the affinity's own timeout.
            self._cluster.wait_until(lambda: not impatient.stats.pending, "the delayed writes", TIMEOUT_S)

    def _make_flows(self, port: int, count: int) -> list[FlowTuple]:
        sources = (f"192.0.2.{10 * self._site + kind}:{1_000 + self.rounds}" for kind in range(count))
        return [FlowTuple.from_text("tcp", source, f"198.51.100.7:{port}") for source in sources]

    def _write_records(self, client: Client) -> None:
        default, explicit, claimed, renewed, deleted, expiring = self._make_flows(80, 6)
        flows = client.flows
        flows.put([FlowRecord(flow, tcp_state="SYN_SENT") for flow in (default, renewed, deleted)])
        flows.put(FlowRecord(explicit, tcp_state="SYN_SENT"), ttl="1h")
        flows.put(FlowRecord(expiring, backend=FIRST_BACKEND), ttl=1)
        for flow in (default, explicit):
            self._records[flow] = flows.update(FlowRecord(flow, tcp_state="ESTABLISHED"), fields="tcp_state").record
        self._records[claimed] = flows.put(FlowRecord(claimed, backend=FIRST_BACKEND), if_absent=True, ttl="2h").record
        self._records[renewed] = flows.renew(renewed, "3h").record
        assert all(self._records[flow] for flow in (default, explicit, claimed, renewed))
        assert flows.delete(deleted).deleted == 1
        self._records |= {deleted: None, expiring: None}

    def _assign_backends(self, affinity: FlowAffinity, port: int) -> None:
        kept, moved, released = self._make_flows(port, 3)
        for flow in (kept, moved, released):
            affinity.get_or_assign(flow, lambda: FIRST_BACKEND)
        affinity.reassign(moved, FIRST_BACKEND, lambda: SECOND_BACKEND)
        affinity.release(released)
        self._backends |= {kept: FIRST_BACKEND, moved: SECOND_BACKEND}
        self._records[released] = None

    def wait_rounds(self, target: int) -> None:
        """Waits until `target` rounds of writes are complete. Raises the error of a write that has failed."""
        self._cluster.wait_until(lambda: self.rounds >= target or self._result.done(), "a round of writes", TIMEOUT_S)
        if self._result.done():
            self._result.result()

    def find_lost_writes(self, client: Client) -> list[str]:
        """Describes each flow or stick table write that the client's cluster does not reflect."""
        stored = {entry.record.original: entry.record for entry in client.flows.list()}
        backends = {flow: str(record.backend) for flow, record in stored.items()}
        lost = [
            f"{flow} has {actual.get(flow)}, expected {value}"
            for expected, actual in ((self._records, stored), (self._backends, backends))
            for flow, value in expected.items()
            if actual.get(flow) != value
        ]
        if (entries := len(read_stick_table(client))) < self.rounds:
            lost.append(f"{entries} of {self.rounds} stick entries")
        return lost
