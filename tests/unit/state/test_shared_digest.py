"""Tests the digest of replicated keys and stick entries, and the comparison of two of them."""

from itertools import count
from unittest.mock import patch

from rocinante.pb.v1 import link_pb2 as pb
from rocinante.server.datacenter_links.verification import SETTLE_S, SharedDataComparison
from rocinante.state.datacenter_links import shared_digest
from rocinante.stick_tables.batch import StickEntry
from tests.unit.state.replicated_keys import Datacenter
from tests.unit.state.stick_helpers import NOW_MS, TABLES, put

TABLE = TABLES[1]


def compute(site: Datacenter, data_slice: pb.LinkSlice) -> pb.LinkSharedDigest:
    digest = site.machine.shared_digest(data_slice, NOW_MS)
    list(digest.run_steps())
    return digest.to_message()


class Pair:
    """Two unconnected sites, which `verify` compares at the given interval."""

    def __init__(self, interval_s: float = SETTLE_S) -> None:
        self.source = Datacenter("dc1", b"a/", b"k/")
        self.subscriber = Datacenter("dc2", b"a/", b"k/")
        self.comparison = SharedDataComparison()
        self._times_s = count(0.0, interval_s)

    def verify(self, source_scope: int = 0) -> int:
        source = compute(self.source, self.comparison.slice)
        source.scope = source_scope
        now_s = next(self._times_s)
        return self.comparison.compare(compute(self.subscriber, source.slice), source, now_s, now_s)


def test_difference_counts_only_after_writes_have_settled() -> None:
    pair = Pair(SETTLE_S / 2)
    for site in (pair.source, pair.subscriber):
        for key in (b"k/a", b"unreplicated"):
            site.put(key, site.name.encode())
        put(site, TABLE, StickEntry(b"a", site.name.encode()))
    assert [pair.verify() for _ in range(3)] == [0, 0, 2]


def test_items_that_keep_changing_raise_no_alarm() -> None:
    pair = Pair()
    for _ in range(4):
        pair.source.put(b"k/a", b"the same value, in transit again")
        put(pair.subscriber, TABLE, StickEntry(b"a", b"likewise"))
        assert pair.verify() == 0


def test_expiring_stick_entry_raises_no_alarm() -> None:
    pair = Pair()
    put(pair.subscriber, TABLE, StickEntry(b"a", b"1", 30_000))
    assert [pair.verify(), pair.verify()] == [0, 0]


def test_differently_configured_datacenters_are_not_compared() -> None:
    pair = Pair()
    pair.source.put(b"k/a", b"from a datacenter that only the source lists")
    assert [pair.verify(source_scope=1), pair.verify(source_scope=1)] == [0, 0]


def test_bounded_slices_cover_all_items_once() -> None:
    site = Pair().source
    for number in range(38):
        site.put(b"%c/%d" % (b"ak"[number % 2], number))
        put(site, TABLE, StickEntry(b"%d" % number, b"1"))
    data_slice = pb.LinkSlice()
    remainder = list(compute(site, data_slice).contents)
    with patch.object(shared_digest, "SLICE_ITEMS", 10):
        for _ in range(4):
            digest = compute(site, data_slice)
            assert compute(site, digest.slice) == digest
            assert 10 < sum(map(bool, digest.contents)) < 30
            remainder = [(total - part) % 2**32 for total, part in zip(remainder, digest.contents, strict=True)]
            data_slice = shared_digest.get_next_slice(digest.slice)
    assert not any(remainder)
    assert not data_slice.first_key
