"""Tests for cluster versions: a behavior change takes effect through a log entry, at the same index on all nodes."""

from __future__ import annotations

import pytest

from rocinante import limits
from rocinante.errors import InvalidArgument
from rocinante.pb.etcd import rpc_pb2
from rocinante.state.machine import StateMachine
from rocinante.state.snapshot.format import SnapshotError
from rocinante.state.versions import FIRST, NEWEST, encode_rules
from rocinante.version import DATA_FORMAT, PROTOCOL_VERSION_NEWEST
from tests.unit.state.harness import Driver, content, copy, digest, moved_on

LARGE = bytes(FIRST.value_bytes_max + 1)


def test_a_larger_value_is_taken_only_behind_the_entry_that_allows_it() -> None:
    driver = Driver()
    with pytest.raises(InvalidArgument, match=f"at most {FIRST.value_bytes_max}"):
        driver.put(b"k", LARGE)
    moved_on(driver)
    driver.put(b"k", LARGE)
    with pytest.raises(InvalidArgument, match=f"at most {limits.VALUE_BYTES_MAX}"):
        driver.put(b"k", bytes(limits.VALUE_BYTES_MAX + 1))
    put = rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=b"t", value=LARGE))
    assert driver.machine.rules is NEWEST
    driver.do(3, rpc_pb2.TxnRequest(success=[put]).SerializeToString())
    assert driver.machine.kv_range(rpc_pb2.RangeRequest(key=b"t")).kvs[0].value == LARGE


def test_new_rules_come_with_a_protocol_and_a_data_format_of_their_own() -> None:
    """Older releases use these numbers to reject the cluster and its data
    (`server/node/consensus/cluster_version.py`)."""
    assert (NEWEST.number + 1, NEWEST.number + 2) == (PROTOCOL_VERSION_NEWEST, DATA_FORMAT)


def test_a_state_of_the_first_rules_is_written_as_the_first_version_wrote_it() -> None:
    driver = Driver()
    driver.put(b"k", b"v")
    whole = b"".join(content(driver.machine))
    assert whole[6:8] == b"\0\2"
    moved_on(driver)
    assert b"".join(content(driver.machine))[6:8] == b"\0\3"


def test_a_snapshot_keeps_the_rules() -> None:
    driver = Driver()
    moved_on(driver)
    driver.put(b"k", LARGE)
    other = copy(driver.machine)
    assert other.rules is NEWEST
    assert digest(other) == digest(driver.machine)


def test_the_same_entry_again_and_older_ones_change_nothing() -> None:
    driver = Driver()
    moved_on(driver)
    moved_on(driver)
    moved_on(driver, 1)
    assert driver.machine.rules is NEWEST


def test_rules_that_are_not_known_stop_the_node_and_are_refused_in_a_snapshot() -> None:
    driver = Driver()
    with pytest.raises(ValueError, match=rf"this release supports 1 to {NEWEST.number}\): install a newer release"):
        moved_on(driver, NEWEST.number + 1)
    assert driver.machine.rules is FIRST
    moved_on(driver)
    whole = b"".join(content(driver.machine))
    at = whole.index(encode_rules(NEWEST.number), 8 + 5 + 40 + 4)
    with pytest.raises(SnapshotError):
        StateMachine().restore([whole[:at] + encode_rules(99) + whole[at + 4 :]])
