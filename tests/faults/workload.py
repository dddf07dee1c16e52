"""A minimal single-node workload that exercises all of the storage: puts, flows, snapshots, a compaction and deletions.

    main: DIRECTORY JOURNAL RUN stop      runs the workload and shuts down cleanly
    main: DIRECTORY JOURNAL RUN kill      runs the workload and kills itself
    main: DIRECTORY JOURNAL RUN look      records the recovered state, runs the workload and shuts down

It runs the daemon without its servers, as a single-node cluster with the client on a separate thread. Each request is
recorded in the JOURNAL file before it is sent (`asked`) and after it is acknowledged (`done`), so the record survives a
crash. `syscall_faults.py` starts these runs and checks the results."""

import json
import os
import signal
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from typing import Any, Final

import uvloop

from rocinante import limits
from rocinante.config import ClusterConfig, NodeConfig, NodeLock, StorageOptions, TimerOptions
from rocinante.errors import EXIT_OK, RocinanteError
from rocinante.flows import FlowFilter, FlowRecord, FlowTuple, encode_batch, unpack_record
from rocinante.limits import KIB
from rocinante.pb.etcd import rpc_pb2
from rocinante.server.auth.policy_store import PolicyStore
from rocinante.server.daemon.main import NodeDaemon, setup_logging
from rocinante.server.daemon.startup_probe import StartupProbeServer
from rocinante.server.node import fatal
from rocinante.server.node.node import Node
from rocinante.state.command import CommandKind
from rocinante.storage import constants
from rocinante.tables.flow_commands import encode_put

TIMEOUT_S: Final = 60.0
KEYS: Final = 6
FLOWS: Final = 4
_VALUE_BYTES: Final = 3000
"""Large enough that a few puts fill a WAL segment, and a few runs fill an SSTable of the key store."""
_REDUCED_BOUNDS: Final = {
    "LOG_PREALLOCATE_BYTES": 8 * KIB,
    "LOG_FREE_SEGMENTS_MIN": 1,
    "SNAPSHOT_RECYCLE_BYTES_MIN": 1,
    "KEYS_WRITE_BUFFER_BYTES": 64 * KIB,
}
NODE_CONFIG: Final = NodeConfig("node1", "127.0.0.1", 35001, 8001)


class WorkloadDaemon(NodeDaemon):
    """A node daemon that runs the storage workload instead of serving clients."""

    def __init__(self, directory: Path, journal_fd: int, number: int, mode: str) -> None:
        storage = StorageOptions(data_dir=directory.parent, keep_entries=4, disk_reserve_bytes=0)
        config = ClusterConfig("lives", (NODE_CONFIG,), storage=storage, timers=TimerOptions(tick_ms=5))
        super().__init__(
            Path(),
            config,
            NodeLock(NODE_CONFIG, []),
            StartupProbeServer(0, None),
            directory,
            PolicyStore(),
            join=False,
        )
        self._journal_fd, self._number, self._mode = journal_fd, number, mode

    def _serve(self, node: Node) -> int:
        loop = uvloop.new_event_loop()
        threading.Thread(target=loop.run_forever, name="driver", daemon=True).start()
        assert self._directory is not None
        node.monitor.attach_directory(self._directory / "monitoring")
        node.monitor.record_start()
        fatal.register_failure_callback(node.report_failure)
        node.start(loop)
        assert node.replica.admission.replayed.wait(TIMEOUT_S)
        if self._mode == "look":
            self._record_recovered_state(node)
        self._run_workload(node)
        if self._mode == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        node.drain(TIMEOUT_S)
        node.replica.snapshotter.take_shutdown_snapshot(TIMEOUT_S)
        node.leave()
        node.monitor.record_stop()
        node.close()
        return EXIT_OK

    def _append_journal(self, *fields: object) -> None:
        os.write(self._journal_fd, json.dumps(fields).encode() + b"\n")

    def _record_recovered_state(self, node: Node) -> None:
        node.read().result(TIMEOUT_S)
        keys = node.state.kv_range(rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0")).kvs
        flows = [unpack_record(*entry[1:]) for entry in node.state.list_flows(FlowFilter(), 1000, b"", 0).flows]
        key_values = {kv.key.decode(): kv.value.decode().rstrip(".") for kv in keys}
        self._append_journal("found", key_values | {str(flow.key): flow.backend_name for flow in flows})

    def _submit_request(self, changes: dict[str, str | None], submit: Callable[[], Future[Any]]) -> None:
        """Submits one request and records it and its outcome in the journal. `changes` are the values that the request
        writes."""
        self._append_journal("asked", changes)
        try:
            submit().result(TIMEOUT_S)
        except RocinanteError as error:
            self._append_journal("unknown" if error.may_have_happened else "refused", changes, str(error))
        else:
            self._append_journal("done", changes)

    def _run_workload(self, node: Node) -> None:
        def put(*numbers: int, value: str) -> None:
            for number in numbers:
                text = f"{self._number} {value} {number}"
                request = rpc_pb2.PutRequest(key=b"key%d" % number, value=text.encode().ljust(_VALUE_BYTES, b"."))
                body = request.SerializeToString()
                self._submit_request({f"key{number}": text}, partial(node.propose, CommandKind.KV_PUT, body))

        def put_flows(*numbers: int, value: str) -> None:
            names = [f"{self._number} {value} {number}" for number in numbers]
            records = [
                FlowRecord(_make_flow(number), backend_name=name) for number, name in zip(numbers, names, strict=True)
            ]
            (batch,) = encode_batch(records)
            changes: dict[str, str | None] = {str(record.key): record.backend_name for record in records}
            self._submit_request(changes, lambda: node.propose(CommandKind.FLOW_PUT, encode_put("", batch)))

        def delete(number: int) -> None:
            body = rpc_pb2.DeleteRangeRequest(key=b"key%d" % number).SerializeToString()
            self._submit_request({f"key{number}": None}, lambda: node.propose(CommandKind.KV_DELETE, body))

        put(*range(KEYS), value="first")
        put_flows(*range(FLOWS), value="first")
        self._submit_request({}, node.snapshot)
        put(0, 1, value="second")
        delete(2)
        put_flows(0, value="second")
        body = rpc_pb2.CompactionRequest(revision=node.state.revision).SerializeToString()
        self._submit_request({}, lambda: node.propose(CommandKind.KV_COMPACT, body))
        self._submit_request({}, node.snapshot)
        put(1, 3, value="third")
        put_flows(1, value="third")


def _make_flow(number: int) -> FlowTuple:
    return FlowTuple.from_text("tcp", f"192.0.2.{number}:41234", "198.51.100.7:443")


def main() -> None:
    directory, journal, number, mode = Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), sys.argv[4]
    limits.LOG_SEGMENT_BYTES = 32 * KIB  # type: ignore[misc]
    for name, value in _REDUCED_BOUNDS.items():
        setattr(constants, name, value)
    setup_logging("info")
    journal_fd = os.open(journal, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
    os._exit(WorkloadDaemon(directory, journal_fd, number, mode).run())
