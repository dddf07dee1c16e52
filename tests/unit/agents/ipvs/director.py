"""A director without I/O, for tests of the IPVS agent's decisions."""

from dataclasses import replace

from rocinante.agents.ipvs.connection_table import ConnectionTable
from rocinante.agents.ipvs.record_conversion import FlowPair, entries_to_records
from rocinante.agents.ipvs.sync_protocol import decode_datagram, encode_datagram
from rocinante.flows import encode_batch
from rocinante.flows.extensions import build_cut_batch
from rocinante.flows.value import unpack_record
from tests.support.ipvs_kernel import (
    KernelEntry,
    KernelTable,
    build_datagram,
)


class Director:
    """A `ConnectionTable` with a model kernel and a manual clock."""

    def __init__(self) -> None:
        self.now_ms = 1_700_000_000_000
        self.table, self.kernel = ConnectionTable(), KernelTable(lambda: self.now_ms / 1000)

    def record(self, entry: KernelEntry, age_s: int = 0, refresh_s: int = 60) -> FlowPair:
        (pair,) = entries_to_records(decode_datagram(build_datagram([entry])), 7, self.now_ms - 1000 * age_s, refresh_s)
        return pair

    def report(self, entry: KernelEntry) -> FlowPair:
        self.kernel.add(entry)
        self.table.apply_reports([pair := self.record(entry)])
        return pair

    def receive(self, pair: FlowPair, **changes: object) -> None:
        (batch,) = encode_batch([replace(unpack_record(*pair), **changes)])
        self.table.apply_batch(batch, self.now_ms)

    def cut(self, pair: FlowPair, age_s: int = 0) -> None:
        self.table.apply_batch(build_cut_batch([pair], self.now_ms - 1000 * age_s)[0], self.now_ms)

    def scan(self, entry: KernelEntry, *, began_here: bool = True) -> None:
        self.kernel.add(entry)
        self.table.apply_scan([self.record(entry, refresh_s=60 * began_here)], began_here=began_here)

    def run(self, seconds: int = 0, *, is_scanning: bool = False) -> None:
        """Sends the queued entries to the kernel, now and after each second."""
        for second in range(seconds + 1):
            self.now_ms += 1000 * bool(second)
            while (burst := self.table.take_entries(100, self.now_ms, is_scanning=is_scanning))[0]:
                self.kernel.receive(encode_datagram(burst[1]))

    def write(self) -> list[FlowPair]:
        return [(key, self.table.local[key]) for key in self.table.take_dirty_keys(100)]

    def server(self, entry: KernelEntry) -> str | None:
        found = self.kernel.get(entry)
        return found and found.server
