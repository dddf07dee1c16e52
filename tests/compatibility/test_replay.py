"""Tests that the logs of released nodes replay to the state that each release reached itself.

`record.py` describes the samples. Each comes with a backup and a digest, which its own release has produced."""

import json
import shutil
import tarfile
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any, Final, NamedTuple

import pytest
import yaml

from rocinante import limits
from rocinante.client import Client, FlowSelection
from rocinante.flows import FlowFilter, unpack_record
from rocinante.formats.snapshot_file import read_content, read_header
from rocinante.pb.etcd import rpc_pb2
from rocinante.server.node.restore import load_snapshot_state, open_stopped_node
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION, ClusterVersion
from rocinante.state.command import CommandKind, iter_command_kinds
from rocinante.state.machine import StateMachine
from tests.compatibility.record import RELEASES, compute_backup_digest, record_linked_files
from tests.integration.node.helpers import FAST_TIMERS
from tests.support.cluster import Cluster
from tests.support.node_versions import finalize_upgrade
from tests.support.ports import refused_endpoint

pytestmark = pytest.mark.slow

RECORDED: Final = sorted(
    (path.parent.name for path in RELEASES.glob("*/linked.tar.xz")), key=lambda name: [*map(int, name.split("."))]
)
FLAGS: Final = [
    name for name in ClusterVersion._fields if name not in ("number", "relayed_clocks", "universal_tombstones")
]
"""The first exception admits a field that no earlier release has written. The second concerns no linked node."""


class Sample(NamedTuple):
    """The files of one node, with the digest of its state and the state in its backup."""

    directory: Path
    digest: str
    saved: StateMachine


Samples = dict[str, dict[str, Sample]]


@pytest.fixture(scope="module")
def samples(tmp_path_factory: pytest.TempPathFactory) -> Samples:
    """Returns the samples by release and datacenter."""
    return {release: extract_samples(RELEASES / release, tmp_path_factory.mktemp(release)) for release in RECORDED}


def extract_samples(release: Path, target_dir: Path) -> dict[str, Sample]:
    with tarfile.open(release / "linked.tar.xz") as archive:
        archive.extractall(target_dir)
    samples = {}
    for name, summary in json.loads((release / "linked.json").read_text()).items():
        backup = target_dir / name / "backup.snap"
        saved = load_snapshot_state(read_content(backup, read_header(backup)), name)
        samples[name] = Sample(target_dir / name, summary["digest"], saved)
    return samples


def read_contents(state: StateMachine) -> dict[str, Any]:
    """Returns the main parts of a state. The digest covers all of it, but does not show what differs."""
    sticks = state.list_stick_entries("", None, 10_000, b"", state.now_ms, cleared=True).changes
    return {
        "position": (state.position, state.cluster_version.number, state.revision, state.now_ms, state.uptime_ms),
        "keys": list(state.kv_range(rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0")).kvs),
        "leases": {lease: state.get_lease(lease, keys=True) for lease in state.list_leases()},
        "flows": {
            origin: state.list_flows(FlowFilter(origin=origin), limits.FLOW_LIST_RECORDS_MAX, b"", 0).flows
            for origin in state.count_flows_by_origin()
        },
        "sticks": [(change.table, change.source, change.stamp, bytes(change.batch)) for change in sticks],
        "links": (state.incarnation, state.replicated_prefixes, dict(state.imports), state.links.history),
    }


def assert_replays_as_recorded(sample: Sample) -> None:
    with open_stopped_node(sample.directory / "node", lambda *_: None) as node:
        assert read_contents(node.state) == read_contents(sample.saved)
        assert compute_backup_digest(node.state, node.snapshot_header) == sample.digest
        assert compute_backup_digest(sample.saved, node.snapshot_header) == sample.digest


@pytest.mark.parametrize("release", RECORDED)
def test_log_replays_to_recorded_state(samples: Samples, release: str) -> None:
    for sample in samples[release].values():
        assert_replays_as_recorded(sample)


@pytest.mark.parametrize("flag", FLAGS)
def test_sample_detects_new_rule_in_earlier_version(samples: Samples, flag: str) -> None:
    """If this fails for a new flag, add a case to `scripted_log.py`, and record the previous release with it."""
    new_value = getattr(LATEST_CLUSTER_VERSION, flag)
    earlier = [
        nodes["dc1"] for nodes in samples.values() if getattr(nodes["dc1"].saved.cluster_version, flag) != new_value
    ]
    sample = earlier[-1]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ClusterVersion, flag, new_value)
        with open_stopped_node(sample.directory / "node", lambda *_: None) as node:
            patch.undo()  # some flags also select a snapshot encoding, which would change any digest
            assert compute_backup_digest(node.state, node.snapshot_header) != sample.digest


def test_current_version_records_every_command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    record_linked_files(tmp_path)
    kinds: set[int] = set()
    apply = StateMachine.apply

    def apply_and_collect(state: StateMachine, index: int, term: int, data: bytes) -> object:
        kinds.update(iter_command_kinds(data))
        return apply(state, index, term, data)

    monkeypatch.setattr(StateMachine, "apply", apply_and_collect)
    for sample in extract_samples(tmp_path, tmp_path).values():
        assert_replays_as_recorded(sample)
    assert kinds == set(CommandKind)


@pytest.mark.parametrize("release", RECORDED)
def test_node_serves_recorded_data(samples: Samples, release: str, tmp_path: Path) -> None:
    """Compares the data that cannot have expired since the recording."""
    sample = samples[release]["dc1"]
    contents = read_contents(sample.saved)
    with Cluster(tmp_path, 1) as cluster, refused_endpoint() as peer:
        adopt_sample(cluster, sample, peer)
        cluster.start()
        finalize_upgrade(cluster)
        request = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0")
        keys = cluster.call(1, "/etcdserverpb.KV/Range", request, rpc_pb2.RangeResponse).kvs
        assert [item for item in keys if not item.lease] == [item for item in contents["keys"] if not item.lease]
        with Client(cluster.endpoint(1)) as client:
            flows = [entry.record for entry in client.flows.list(FlowSelection(origin="dc1"))]
        recorded = [unpack_record(flow.key, flow.value) for flow in contents["flows"]["dc1"]]
        assert [flow for flow in flows if not flow.deadline_ms] == [flow for flow in recorded if not flow.deadline_ms]
        cluster.put(1, "new", "1")


def adopt_sample(cluster: Cluster, sample: Sample, peer: str) -> None:
    """Gives a cluster of one node the files of a sample, with `peer` as the endpoint of the linked datacenter.

    The recorded address and port determine the node's ID, so the node listens on a loopback address of its own."""
    node = cluster.nodes[1]
    shutil.copytree(sample.directory / "node", node.data)
    document = yaml.safe_load((sample.directory / "cluster.yaml").read_text())
    config = document["artifact"]["cluster"]
    (controller,) = config["controllers"]
    node.address = str(IPv4Address("127.1.0.0") + node.rest)
    node.grpc = controller["port"]
    controller.update(rest=node.rest, listen=[node.address])
    config["timers"] = FAST_TIMERS
    address, port = peer.split(":")
    for datacenter in config.get("datacenters", ()):
        datacenter["controllers"] = [{"address": address, "port": int(port)}]
    cluster.config.write_text(yaml.safe_dump(document))
