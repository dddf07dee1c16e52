"""A minimal single-node workload that exercises all of the storage: puts, flows, snapshots, a compaction and deletions.

    main: DIRECTORY JOURNAL RUN stop      runs the workload and shuts down cleanly
    main: DIRECTORY JOURNAL RUN kill      runs the workload and kills itself
    main: DIRECTORY JOURNAL RUN look      records the recovered state, runs the workload and shuts down

It runs the daemon without its servers, as a single-node cluster with the client on a separate thread. Each request is
recorded in the JOURNAL file before it is sent (`asked`) and after it is acknowledged (`done`), so the record survives a
crash. `syscall_faults.py` starts these runs and checks the results."""

from __future__ import annotations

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
from rocinante.config import Claim, ClusterConfig, Controller, StorageOptions, Timers
from rocinante.errors import EXIT_OK, RocinanteError
from rocinante.flows import FlowFilter, FlowRecord, FlowTuple, encode_batch, unpack_record
from rocinante.limits import KIB
from rocinante.pb.etcd import rpc_pb2
from rocinante.server.auth.policy_store import AccessKeyring
from rocinante.server.daemon.main import Daemon, setup_logging
from rocinante.server.daemon.startup_probe import EarlyRest
from rocinante.server.node import fatal
from rocinante.server.node.node import Node
from rocinante.state.command import Kind
from rocinante.storage import bounds
from rocinante.tables.flow_commands import encode_put

WAIT_S: Final = 60.0
KEYS: Final = 6
FLOWS: Final = 4
_VALUE_BYTES: Final = 3000
"""Large enough that a few puts fill a WAL segment, and a few runs fill an SSTable of the key store."""
_SMALL: Final = {
    "LOG_PREALLOCATE_BYTES": 8 * KIB,
    "LOG_FREE_SEGMENTS_MIN": 1,
    "SNAPSHOT_RECYCLE_BYTES_MIN": 1,
    "KEYS_WRITE_BUFFER_BYTES": 64 * KIB,
}
CONTROLLER: Final = Controller("node1", "127.0.0.1", 35001, 8001)


class Run(Daemon):
    """A node daemon that runs the storage workload instead of serving clients."""

    def __init__(self, directory: Path, notes: int, number: int, end: str) -> None:
        storage = StorageOptions(data_dir=directory.parent, keep_entries=4, disk_reserve_bytes=0)
        config = ClusterConfig("lives", (CONTROLLER,), storage=storage, timers=Timers(tick_ms=5))
        super().__init__(
            Path(),
            config,
            Claim(CONTROLLER, []),
            EarlyRest(0, None),
            directory,
            AccessKeyring(),
            join=False,
        )
        self._notes, self._number, self._end = notes, number, end

    def _serve(self, node: Node) -> int:
        loop = uvloop.new_event_loop()
        threading.Thread(target=loop.run_forever, name="driver", daemon=True).start()
        assert self._directory is not None
        node.monitor.keep_in(self._directory / "monitoring")
        node.monitor.begin()
        fatal.at_failure(node.fail)
        node.start(loop)
        assert node.replica.admission.replayed.wait(WAIT_S)
        if self._end == "look":
            self._look(node)
        self._work(node)
        if self._end == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        node.drain(WAIT_S)
        node.replica.snapshotter.take_last(WAIT_S)
        node.leave()
        node.monitor.end()
        node.close()
        return EXIT_OK

    def _note(self, *what: object) -> None:
        os.write(self._notes, json.dumps(what).encode() + b"\n")

    def _look(self, node: Node) -> None:
        node.read().result(WAIT_S)
        keys = node.state.kv_range(rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0")).kvs
        flows = [unpack_record(*entry[1:]) for entry in node.state.flows_list(FlowFilter(), 1000, b"", 0).flows]
        found = {kv.key.decode(): kv.value.decode().rstrip(".") for kv in keys}
        self._note("found", found | {str(flow.key): flow.backend_name for flow in flows})

    def _ask(self, changes: dict[str, str | None], begin: Callable[[], Future[Any]]) -> None:
        """Submits one request and records it and its outcome in the journal. `changes` are the values that the request
        writes."""
        self._note("asked", changes)
        try:
            begin().result(WAIT_S)
        except RocinanteError as error:
            self._note("unknown" if error.may_have_happened else "refused", changes, str(error))
        else:
            self._note("done", changes)

    def _work(self, node: Node) -> None:
        def put(*numbers: int, value: str) -> None:
            for number in numbers:
                value_of_it = f"{self._number} {value} {number}"
                request = rpc_pb2.PutRequest(
                    key=b"key%d" % number, value=value_of_it.encode().ljust(_VALUE_BYTES, b".")
                )
                body = request.SerializeToString()
                self._ask({f"key{number}": value_of_it}, partial(node.propose, Kind.KV_PUT, body))

        def flow(*numbers: int, value: str) -> None:
            names = [f"{self._number} {value} {number}" for number in numbers]
            records = [
                FlowRecord(_flow(number), backend_name=name) for number, name in zip(numbers, names, strict=True)
            ]
            (batch,) = encode_batch(records)
            changes: dict[str, str | None] = {str(record.key): record.backend_name for record in records}
            self._ask(changes, lambda: node.propose(Kind.FLOW_PUT, encode_put("", batch)))

        def delete(number: int) -> None:
            body = rpc_pb2.DeleteRangeRequest(key=b"key%d" % number).SerializeToString()
            self._ask({f"key{number}": None}, lambda: node.propose(Kind.KV_DELETE, body))

        put(*range(KEYS), value="first")
        flow(*range(FLOWS), value="first")
        self._ask({}, node.snapshot)
        put(0, 1, value="second")
        delete(2)
        flow(0, value="second")
        body = rpc_pb2.CompactionRequest(revision=node.state.revision).SerializeToString()
        self._ask({}, lambda: node.propose(Kind.KV_COMPACT, body))
        self._ask({}, node.snapshot)
        put(1, 3, value="third")
        flow(1, value="third")


def _flow(number: int) -> FlowTuple:
    return FlowTuple.from_text("tcp", f"192.0.2.{number}:41234", "198.51.100.7:443")


def main() -> None:
    directory, notes, number, end = Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), sys.argv[4]
    limits.LOG_SEGMENT_BYTES = 32 * KIB  # type: ignore[misc]
    for name, value in _SMALL.items():
        setattr(bounds, name, value)
    setup_logging("info")
    file = os.open(notes, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
    os._exit(Run(directory, file, number, end).run())
