"""The four interfaces of a cluster, and the inputs of the features.

Every flow, key, stick entry and backend has a number. A method `given_…` prepares the cluster and the inputs for an
operation on `size` items, and returns the numbers that a correct operation results in."""

import json
import os
import ssl
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import cache
from itertools import chain, islice
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

import grpc
import httpx
import numpy as np

from rocinante.client import Client
from rocinante.client.txn import put
from rocinante.flows import Backend, FlowColumns, FlowRecord, FlowTuple, encode_batch
from rocinante.pb.etcd import rpc_pb2
from rocinante.pb.v1 import admin_pb2, backend_pb2, cluster_pb2, flow_pb2, stick_pb2
from rocinante.stick_tables import TYPES, Column, KeyType, StickEntry, StickTable, encode_data
from tests.support.polling import wait_until

OLD: Final = "10.0.0.5:80"
NEW: Final = "10.0.0.6:80"
"""The backends of the flows that a cluster is given, and of those that an operation writes."""
TABLE: Final = StickTable("web", KeyType.INT, 4, 3_600_000, (Column(TYPES[19]),))
TIMEOUT_S: Final = 60.0
_MODULES: Final = {
    "Admin": admin_pb2,
    "Backend": backend_pb2,
    "Cluster": cluster_pb2,
    "Flow": flow_pb2,
    "Stick": stick_pb2,
}
_COMMAND: Final = (sys.executable, "-m", "rocinante")


def split(items: Sequence[Any], size: int) -> list[Sequence[Any]]:
    return [items[start : start + size] for start in range(0, len(items), size)]


@cache
def build_flows(size: int, backend: str) -> SimpleNamespace:
    """Returns flows in each form, numbered by source port. A third are IPv6, and a fifth have a backend name."""
    flows = SimpleNamespace(records=[], objects=[], json=[])
    target = Backend(backend.partition(":")[0], 80)
    for port in range(1, size + 1):
        ends = (f"192.0.2.{port % 251}", "198.51.100.7") if port % 3 else (f"2001:db8::{port:x}", "2001:db8:1::7")
        source, destination = (f"[{address}]" if ":" in address else address for address in ends)
        flow, name = FlowTuple.from_text("tcp", f"{source}:{port}", f"{destination}:443"), "" if port % 5 else "web5"
        flows.records.append(FlowRecord(flow, backend=target, backend_name=name))
        text = {"source": {"address": ends[0], "port": port}, "destination": {"address": ends[1], "port": 443}}
        rest = {"backend": {"address": backend.partition(":")[0], "port": target.port}, "backend_name": name}
        flows.json.append({"protocol": "tcp", **text, **rest})
        raw = {end: text[end] | {"address": getattr(flow, end)} for end in text}
        rest |= {"backend": {"address": target.address, "port": target.port}}
        flows.objects.append(flow_pb2.FlowRecord(original={"protocol": 6, **raw}, **rest))
    flows.tuples, flows.ids = [r.original for r in flows.records], [r.key.hex() for r in flows.records]
    flows.batches, flows.text = encode_batch(flows.records), json.dumps(flows.json, indent=2)
    return flows


class Testbed:
    """The clients of a cluster. `nodes` forwards its calls to `nodes.Nodes` in the parent process."""

    def __init__(
        self, stack: ExitStack, nodes: Any, directory: Path, leader: str, rest: str, remote: str, ca: Path, token: str
    ) -> None:
        os.environ.update(ROCINANTE_CLUSTER=leader, ROCINANTE_TOKEN=token, ROCINANTE_CACERT=str(ca))
        self.nodes, self.directory, self.file, self.size = nodes, directory, directory / "backup", 0
        self.client = stack.enter_context(Client(timeout_s=TIMEOUT_S))
        credentials, options = grpc.ssl_channel_credentials(ca.read_bytes()), [("grpc.max_receive_message_length", -1)]
        self._channel = stack.enter_context(grpc.secure_channel(leader, credentials, options))
        self._headers, context = [("authorization", f"Bearer {token}")], ssl.create_default_context(cafile=ca)
        http = httpx.Client(base_url=f"https://{rest}", verify=context, headers=self._headers, trust_env=False)
        self.http, http.timeout = stack.enter_context(http), httpx.Timeout(TIMEOUT_S)
        self.cleanup = ExitStack()
        self.keep = self.cleanup.enter_context
        """Keeps something open until the operation has been checked."""
        self.connect_remote = lambda: self.keep(Client(remote, timeout_s=TIMEOUT_S))
        self.expected: list[int] = []
        self._loaded: object = None

    def take(self, groups: Iterable[Iterable[Any]]) -> list[Any]:
        """Reads the expected number of items from a stream."""
        return list(islice(chain.from_iterable(groups), self.size))

    def grpc(self, name: str, **fields: Any) -> Any:
        """Calls `Service.Method` as grpcio's generated stubs do."""
        service, method_name = name.split(".")
        module = _MODULES.get(service, rpc_pb2)
        method = module.DESCRIPTOR.services_by_name[service].methods_by_name[method_name]
        request, response = (getattr(module, kind.name) for kind in (method.input_type, method.output_type))
        shape = "_".join(
            "stream" if is_set else "unary" for is_set in (method.client_streaming, method.server_streaming)
        )
        path = f"/{method.containing_service.full_name}/{method_name}"
        call = getattr(self._channel, shape)(path, request.SerializeToString, response.FromString)
        message = request(**fields)
        result = call(iter([message]) if method.client_streaming else message, TIMEOUT_S, self._headers)
        if method.server_streaming:
            self.cleanup.callback(result.cancel)
        return result

    def grpc_pages(self, name: str, **fields: Any) -> Iterator[Any]:
        yield (page := self.grpc(name, **fields))
        while page.cursor:
            yield (page := self.grpc(name, cursor=page.cursor, **fields))

    def rest(self, method: str, path: str, body: object = None, **query: Any) -> Any:
        content = {"content": body} if isinstance(body, bytes) else {"json": body}
        return self.http.request(method, path, params=query, **content).raise_for_status().json()

    def rest_pages(self, method: str, path: str, **query: Any) -> Iterator[Any]:
        yield (page := self.rest(method, path, **query))
        while page.get("cursor"):
            yield (page := self.rest(method, path, cursor=page["cursor"], **query))

    def rest_events(self, **query: Any) -> Iterator[Any]:
        response = self.keep(self.http.stream("GET", "/v1/events", params=query))
        return (json.loads(line[5:]) for line in response.raise_for_status().iter_lines() if line.startswith("data:"))

    def cli(self, words: str, *arguments: object, stdin: str = "", is_table: bool = False) -> Any:
        command = [*_COMMAND, "-o", "table" if is_table else "json", *words.split(), *map(str, arguments)]
        text = subprocess.check_output(command, input=stdin, text=True)
        return text.splitlines() if is_table else json.loads(text)

    def cli_events(self, words: str) -> Iterator[Any]:
        with subprocess.Popen([*_COMMAND, "-o", "json", *words.split()], stdout=subprocess.PIPE) as process:
            try:
                yield from map(json.loads, process.stdout)
            finally:
                process.kill()

    def given_no_flows(self, size: int) -> Sequence[int]:
        self._loaded, self.flows = None, build_flows(size, NEW)
        self.client.flows.delete_where(everything=True)
        return range(1, size + 1)

    def given_flows(self, size: int) -> Sequence[int]:
        numbers = self.given_no_flows(size)
        self.index = self.client.cluster.status().applied
        for batch in build_flows(size, OLD).batches:
            self.client.flows.put(batch)
        return numbers

    def given_columns(self, size: int) -> Sequence[int]:
        self.given_no_flows(1)
        sources = np.random.default_rng(size).permutation(size).astype(np.uint32) * 7 + 0x6400_0000
        fields = {"source_port": 60_000, "backend": "10.0.0.9", "backend_port": 53, "deadline_ms": 2**62}
        self.columns = FlowColumns(protocol="udp", source=sources, destination="203.0.113.9", **fields)
        return [size]

    def given_table(self, size: int) -> Sequence[int]:
        """Loads `size` flows unless they are still there, and writes a key, so that the last snapshot is outdated."""
        if self._loaded != size:
            self.given_columns(size)
            self.client.flows.put(self.columns)
            self._loaded = size
        self.client.flows.delete(build_flows(100, OLD).tuples)
        self.client.kv.put("changed", "")
        self.file.unlink(missing_ok=True)
        return [size]

    def given_needles(self, size: int) -> Sequence[int]:
        self.given_table(size)
        self.client.flows.put([replace(record, bytes_reply=1) for record in build_flows(100, OLD).records])
        return range(1, 101)

    def given_backup(self, size: int) -> Sequence[int]:
        self.given_table(size)
        self.file.write_bytes(self.http.get("/v1/snapshot").content)
        self.cleanup.callback(self.nodes.wipe_remote)
        return [size]

    def given_no_keys(self, size: int, value_bytes: int = 100) -> Sequence[int]:
        self.index = self.client.kv.delete("k/", prefix=True).revision + 1
        self.keys = {b"k/%06d" % number: (b"%d" % number).ljust(value_bytes) for number in range(size)}
        return range(size)

    def given_keys(self, size: int, value_bytes: int = 100) -> Sequence[int]:
        numbers = self.given_no_keys(size, value_bytes)
        self.put_keys()
        return numbers

    def put_keys(self) -> None:
        for items in split(list(self.keys.items()), 100):
            self.client.kv.txn().then(*(put(*item) for item in items)).commit()

    def given_uncached_keys(self, size: int) -> Sequence[int]:
        """Selects random keys of a store with 30 MB that do not compress, and gives them new values."""
        random = np.random.default_rng(self.client.kv.put("changed", "").revision)
        if not self._loaded:
            self._loaded = self.keys = {b"k/%06d" % n: b"%-8d" % n + random.bytes(1_000) for n in range(30_000)}
            self.put_keys()
        numbers = sorted(random.choice(30_000, size, replace=False).tolist())
        self.keys = {b"k/%06d" % n: b"%-8d" % n + random.bytes(1_000) for n in random.permutation(numbers)}
        return numbers

    def given_no_sticks(self, size: int) -> Sequence[int]:
        data = encode_data(TABLE, {"server_key": "web1"})
        self.sticks = [StickEntry(number.to_bytes(4), data) for number in range(size)]
        self.client.sticks.put(TABLE, self.sticks[:1])
        self.client.sticks.clear(TABLE.name, server="web1")
        return range(size)

    def given_sticks(self, size: int) -> Sequence[int]:
        numbers = self.given_no_sticks(size)
        self.client.sticks.put(TABLE, self.sticks)
        return numbers

    def given_backends(self, size: int) -> Sequence[int]:
        """Registers a balancer with `size` backends, whose numbers are their ports."""
        self.backends = [f"10.1.0.1:{port}" for port in range(1, size + 1)]
        self.service = f"web{time.monotonic_ns()}"
        self.keep(self.client.backends.track(self.service, self.backends)).wait()
        wait_until(lambda: self.client.backends.list(service=self.service))
        return range(1, size + 1)
