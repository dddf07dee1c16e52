"""Tests for cluster versions: a behavior change takes effect through a log entry, at the same index on all nodes."""

import pytest

from rocinante import limits
from rocinante.errors import InvalidArgument
from rocinante.pb.etcd import rpc_pb2
from rocinante.state.cluster_versions import FIRST_CLUSTER_VERSION, LATEST_CLUSTER_VERSION, encode_cluster_version
from rocinante.state.machine import StateMachine
from rocinante.state.snapshot.format import SnapshotError
from rocinante.version import DATA_FORMAT, PROTOCOL_VERSION_NEWEST
from tests.unit.state.harness import Driver, copy_machine, snapshot_chunks, state_digest, upgrade_driver

LARGE = bytes(FIRST_CLUSTER_VERSION.value_bytes_max + 1)


def test_larger_value_is_accepted_only_after_upgrade() -> None:
    driver = Driver()
    with pytest.raises(InvalidArgument, match=f"at most {FIRST_CLUSTER_VERSION.value_bytes_max}"):
        driver.put(b"k", LARGE)
    upgrade_driver(driver)
    driver.put(b"k", LARGE)
    with pytest.raises(InvalidArgument, match=f"at most {limits.VALUE_BYTES_MAX}"):
        driver.put(b"k", bytes(limits.VALUE_BYTES_MAX + 1))
    put = rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=b"t", value=LARGE))
    assert driver.machine.cluster_version is LATEST_CLUSTER_VERSION
    driver.do(3, rpc_pb2.TxnRequest(success=[put]).SerializeToString())
    assert driver.machine.kv_range(rpc_pb2.RangeRequest(key=b"t")).kvs[0].value == LARGE


def test_cluster_version_bumps_protocol_and_data_format() -> None:
    """Older releases use these numbers to reject the cluster and its data
    (`server/node/consensus/cluster_version.py`)."""
    assert (LATEST_CLUSTER_VERSION.number + 1, LATEST_CLUSTER_VERSION.number + 2) == (
        PROTOCOL_VERSION_NEWEST,
        DATA_FORMAT,
    )


def test_version_1_state_uses_original_snapshot_format() -> None:
    driver = Driver()
    driver.put(b"k", b"v")
    snapshot = b"".join(snapshot_chunks(driver.machine))
    assert snapshot[6:8] == b"\0\2"
    upgrade_driver(driver)
    assert b"".join(snapshot_chunks(driver.machine))[6:8] == b"\0\3"


def test_snapshot_preserves_cluster_version() -> None:
    driver = Driver()
    upgrade_driver(driver)
    driver.put(b"k", LARGE)
    other = copy_machine(driver.machine)
    assert other.cluster_version is LATEST_CLUSTER_VERSION
    assert state_digest(other) == state_digest(driver.machine)


def test_repeated_or_older_upgrade_is_ignored() -> None:
    driver = Driver()
    upgrade_driver(driver)
    upgrade_driver(driver)
    upgrade_driver(driver, 1)
    assert driver.machine.cluster_version is LATEST_CLUSTER_VERSION


def test_unknown_cluster_version_fails_apply_and_restore() -> None:
    driver = Driver()
    with pytest.raises(
        ValueError, match=rf"this release supports 1 to {LATEST_CLUSTER_VERSION.number}\): install a newer release"
    ):
        upgrade_driver(driver, LATEST_CLUSTER_VERSION.number + 1)
    assert driver.machine.cluster_version is FIRST_CLUSTER_VERSION
    upgrade_driver(driver)
    snapshot = b"".join(snapshot_chunks(driver.machine))
    offset = snapshot.index(encode_cluster_version(LATEST_CLUSTER_VERSION.number), 8 + 5 + 40 + 4)
    with pytest.raises(SnapshotError):
        StateMachine().restore([snapshot[:offset] + encode_cluster_version(99) + snapshot[offset + 4 :]])
