"""Records the compatibility baseline of a release, against which `tests/compatibility` checks all later versions:

    python -m tests.compatibility.record

Creates these files in `releases/VERSION`:

    surface.json, monitoring.json   the documented API, and the metrics and status keys of a running node
    files.tar.xz, state.json        a node's data directory after SIGKILL, its configuration, a backup and a token file
    linked.tar.xz, linked.json      the same, without tokens, for two linked datacenters. The log of dc1 continues after
                                    a snapshot and ends with `scripted_log.py`. That of dc2 begins at the bootstrap

The backups and the summaries in the JSON files are the result of this version's own replay.

The linked samples up to 0.10.0 were recorded afterward in the same way, with each release's nodes, storage and
`snapshot save`, and without the commands and optional fields of later cluster versions. Their dc2 also ran the script
under the preceding cluster version, so its log contains an upgrade of that state. 0.1.0 has no links."""

import json
import shutil
import subprocess
import sys
import tarfile
from contextlib import closing
from hashlib import blake2b
from itertools import permutations
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from rocinante.client import Client
from rocinante.client.txn import delete, put
from rocinante.flows import Backend, FlowFlag, FlowRecord, FlowTuple, TcpState
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.raft.types import EntryKind, RaftEntry
from rocinante.server.node.restore import open_stopped_node
from rocinante.state.machine import StateMachine
from rocinante.stick_tables import TYPES, Column, KeyType, StickEntry, StickTable, encode_data
from rocinante.storage import LogWrite, open_disk_engine
from rocinante.version import __version__
from tests.compatibility.monitoring import collect_monitoring_surface
from tests.compatibility.scripted_log import SHARED_PREFIX, LogScript
from tests.compatibility.surface import collect_surface, format_surface, select_documented
from tests.support.cluster import Cluster
from tests.support.datacenters import Datacenters
from tests.support.link_data import WEB_TABLE, make_stick_entry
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


def write_linked_data(sites: Datacenters, first: int) -> None:
    """Writes and deletes flows, shared keys and stick entries in both datacenters, and waits for their replication."""
    records = make_flows(first + 12)[first:]
    for name, other in permutations(sites):
        client = sites.clients(name)
        client.kv.put(f"{SHARED_PREFIX}{name}/{first}", name)
        client.kv.put(f"{SHARED_PREFIX}leased/{name}/{first}", name, ttl=10**8)
        client.kv.delete(f"{SHARED_PREFIX}{other}/{first}")
        client.sticks.put(WEB_TABLE, [make_stick_entry(number, name) for number in range(first, first + 4)])
        client.sticks.clear(WEB_TABLE.name, f"0.0.0.{first}")
        client.flows.put(records[:8])
        client.flows.delete([records[0].original])
        client.flows.put(records[1], until=f"applied:{other}")
        records = records[4:]


def append_script(directory: Path) -> None:
    """Appends the scripted entries to the log of a stopped node, as committed entries."""
    with open_stopped_node(directory, lambda *_: None) as node:
        last_index, term = node.state.position
        script = LogScript(node.state, node.identity.datacenter).build()
    entries = [RaftEntry(index, term, EntryKind.NORMAL, data) for index, data in enumerate(script, last_index + 1)]
    with closing(open_disk_engine(directory, node.identity)) as engine:
        hard_state = engine.log.load().hard_state
        engine.log.persist([LogWrite(hard_state._replace(commit=entries[-1].index), entries)])


def save_node_files(cluster: Cluster, target_dir: Path) -> dict[str, Any]:
    """Copies the files of a stopped node, saves a backup of it, and returns the summary of its state."""
    node = cluster.nodes[1]
    shutil.copytree(node.data, target_dir / "node", ignore=shutil.ignore_patterns("LOG*", "LOCK"))
    shutil.copy(cluster.config, target_dir / "cluster.yaml")
    command = [sys.executable, "-m", "rocinante", "-o", "json", "snapshot", "save", str(target_dir / "backup.snap")]
    saved = json.loads(subprocess.check_output([*command, "--data-dir", node.data]))
    return {name: saved[name] for name in SUMMARY_FIELDS}


def compute_backup_digest(state: StateMachine, header: bytes) -> str:
    """Returns the digest that `snapshot save` prints for a state with this snapshot header."""
    digest = blake2b(header, digest_size=32)
    with state.freeze() as frozen:
        for chunk in frozen.chunks():
            digest.update(chunk)
    return digest.hexdigest()


def record_files(release: Path) -> None:
    with TemporaryDirectory() as directory:
        target_dir = Path(directory, "files")
        with Cluster(Path(directory), nodes=1, name="release", flows={"timeouts": "off"}) as cluster:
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
        summary = save_node_files(cluster, target_dir)
        (target_dir / "tokens").write_text("".join(f"{token}\n" for token in TOKENS))
        (release / "state.json").write_text(json.dumps(summary, indent=2) + "\n")
        write_archive(target_dir, release / "files.tar.xz")


def record_linked_files(release: Path) -> None:
    with TemporaryDirectory() as directory:
        target_dir = Path(directory, "files")
        links = {"keys": [SHARED_PREFIX]}
        with Datacenters(Path(directory), nodes=1, links=links, flows={"timeouts": "off"}) as sites:
            sites.start()
            sites.wait_links()
            write_linked_data(sites, 0)
            sites.clients("dc1").admin.snapshot()
            write_linked_data(sites, 20)
            for name in sites:
                sites[name].kill(1)
        append_script(sites["dc1"].nodes[1].data)
        summaries = {name: save_node_files(sites[name], target_dir / name) for name in sites}
        (release / "linked.json").write_text(json.dumps(summaries, indent=2) + "\n")
        write_archive(target_dir, release / "linked.tar.xz")


def write_archive(source_dir: Path, path: Path) -> None:
    with tarfile.open(path, "w:xz") as archive:
        for member in sorted(source_dir.iterdir()):
            archive.add(member, member.name, filter=_normalize_member)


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
    (release / "surface.json").write_text(format_surface(select_documented(collect_surface(ROOT), ROOT)))
    (release / "monitoring.json").write_text(format_surface(collect_monitoring_surface()))
    record_files(release)
    record_linked_files(release)
