"""Records the compatibility baseline of a release, against which `tests/compatibility` checks all later versions:

    python -m tests.compatibility.record

Creates `releases/VERSION` with the public API surface (`surface.json`), the metrics and status keys of a running node
(`monitoring.json`), and the files of a node of this version (`files.tar.xz`): its data directory after SIGKILL,
a configuration, a saved snapshot and an access token file."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from rocinante.client import Client
from rocinante.client.txn import delete, put
from rocinante.flows import Backend, FlowFlag, FlowRecord, FlowTuple, TcpState
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.stick_tables import TYPES, Column, KeyType, StickEntry, StickTable, encode_data
from rocinante.version import __version__
from tests.compatibility.monitoring import collect_monitoring_surface
from tests.compatibility.surface import collect_surface, format_surface
from tests.support.cluster import Cluster
from tests.support.tools import ROOT

RELEASES: Final = Path(__file__).with_name("releases")
TOKENS: Final = ("the-first-token-of-a-release", "the/second+token.of-a_release==")
SUMMARY_FIELDS: Final = ("index", "keys", "flows", "revision", "digest")
"""The state summary fields that `snapshot save` prints and `state.json` stores."""


def make_flows(count: int) -> list[FlowRecord]:
    """Builds `count` varied flow records: IPv4 and IPv6, some with backend names and application data."""
    records = []
    for number in range(count):
        endpoints = [("192.0.2.1:{}", "198.51.100.7:443"), ("[2001:db8::1]:{}", "[2001:db8::7]:443")][number % 2]
        records.append(
            FlowRecord(
                FlowTuple.from_text("tcp", endpoints[0].format(1000 + number), endpoints[1]),
                TcpState.ESTABLISHED,
                FlowFlag.SEEN_REPLY,
                updated_ms=1_700_000_000_000 + number,
                backend=Backend(bytes((10, 0, 0, number % 7)), 8443),
                backend_name="web" if number % 5 == 0 else "",
                application_data=bytes(range(number % 30)) if number % 11 == 0 else b"",
                packets_original=number,
            )
        )
    return records


def write_keys_and_flows(client: Client) -> None:
    for number in range(30):
        client.kv.put(f"key/{number % 20}", f"value {number}")
    client.kv.put(b"\0\xff", bytes(range(256)))
    client.kv.txn().then(put("a", "1"), delete("key/7")).commit()
    client.kv.delete("key/1", prefix=True)
    client.flows.put(make_flows(500))
    client.flows.put(make_flows(10), origin="dc2")
    client.flows.delete([record.original for record in make_flows(20)])


def write_sticks_leases_and_users(cluster: Cluster, client: Client) -> None:
    """Writes a stick table, a lease with an attached key, a user and a role."""
    table = StickTable("web", KeyType.IPV4, 4, 0, (Column(TYPES[0]), Column(TYPES[19])))
    data = encode_data(table, {"server_id": 1, "server_key": "s1"})
    client.sticks.put(table, [StickEntry(bytes((192, 0, 2, number)), data) for number in range(50)])
    client.sticks.clear("web", "192.0.2.7")
    lease = cluster.call(1, "/etcdserverpb.Lease/LeaseGrant", pb.LeaseGrantRequest(TTL=10**8), pb.LeaseGrantResponse)
    leased = pb.PutRequest(key=b"leased", value=b"1", lease=lease.ID)
    cluster.call(1, "/etcdserverpb.KV/Put", leased, pb.PutResponse)
    user = pb.AuthUserAddRequest(name="shop", password="secret")
    cluster.call(1, "/etcdserverpb.Auth/UserAdd", user, pb.AuthUserAddResponse)
    cluster.call(1, "/etcdserverpb.Auth/RoleAdd", pb.AuthRoleAddRequest(name="reader"), pb.AuthRoleAddResponse)


def generate_node_files(target_dir: Path) -> dict[str, Any]:
    """Runs a node, copies its files to `target_dir`, and returns the summary of the state that they contain."""
    with TemporaryDirectory() as directory:
        options: dict[str, Any] = {"name": "release", "flows": {"timeouts": "off"}}
        with Cluster(Path(directory), nodes=1, **options) as cluster:
            cluster.start()
            cluster.wait_leader()
            with Client(cluster.endpoint(1)) as client:
                write_keys_and_flows(client)
                write_sticks_leases_and_users(cluster, client)
                cluster.wait_until(
                    (cluster.nodes[1].data / "log" / "mark").exists, "the log is in this version's format"
                )
                client.admin.snapshot()
                write_keys_and_flows(client)
            cluster.kill(1)
            shutil.copytree(cluster.nodes[1].data, target_dir / "node", ignore=shutil.ignore_patterns("LOG*", "LOCK"))
            shutil.copy(cluster.config, target_dir / "cluster.yaml")
            command = [
                sys.executable,
                "-m",
                "rocinante",
                "-o",
                "json",
                "snapshot",
                "save",
                str(target_dir / "backup.snap"),
            ]
            command += ["--data-dir", str(cluster.nodes[1].data)]
            saved = json.loads(subprocess.run(command, check=True, capture_output=True).stdout)
    (target_dir / "tokens").write_text("".join(f"{token}\n" for token in TOKENS))
    return {name: saved[name] for name in SUMMARY_FIELDS}


def record_files(release: Path) -> None:
    with TemporaryDirectory() as directory:
        target_dir = Path(directory)
        (release / "state.json").write_text(json.dumps(generate_node_files(target_dir), indent=2) + "\n")
        with tarfile.open(release / "files.tar.xz", "w:xz") as archive:
            for path in sorted(target_dir.iterdir()):
                archive.add(path, path.name, filter=_normalize_member)


def _normalize_member(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = member.gid = member.mtime = 0
    member.mode = 0o700 if member.isdir() else 0o600  # a world-readable token file would be rejected
    member.uname = member.gname = ""
    return member


if __name__ == "__main__":
    release = RELEASES / __version__
    if release.exists():
        sys.exit(
            f"{release} already exists: each release is recorded only once; change the version in version.py first"
        )
    release.mkdir()
    (release / "surface.json").write_text(format_surface(collect_surface(ROOT)))
    (release / "monitoring.json").write_text(format_surface(collect_monitoring_surface()))
    record_files(release)
