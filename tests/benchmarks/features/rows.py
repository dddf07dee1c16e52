"""The table of features, and the measurement of one row."""

import asyncio
import resource
import time
import traceback
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from hashlib import blake2b
from multiprocessing.connection import Connection
from statistics import median
from typing import Any, Final, NamedTuple

from rocinante.client import aio
from rocinante.client.txn import put, version
from rocinante.flows import decode_batch
from rocinante.stick_tables import table_bytes
from rocinante.stick_tables.batch import decode_stick_columns, encode_entries
from tests.benchmarks.features.testbed import NEW, OLD, TABLE, Testbed, split

Operation = Callable[[Testbed], Any]
_REPEATS_MAX: Final = 9
_REPEATS_S: Final = 0.1
_ALL_KEYS: Final = {"key": b"k/", "range_end": b"k0"}
_REST_KEYS: Final = {name: b64encode(key).decode() for name, key in _ALL_KEYS.items()}
_DRAIN: Final = {"state": "draining", "force": True}


class Feature(NamedTuple):
    given: Callable[[Testbed, int], Sequence[int]]
    sizes: tuple[int, int]
    read_back: Operation | None = None
    """Reads the items that a write has resulted in. Without it, the operation returns them."""
    python: Operation | None = None
    grpc: Operation | None = None
    rest: Operation | None = None
    cli: Operation | None = None


def get_number(item: Any) -> int:
    """Returns the number of a flow, key, backend or stick entry in any form."""
    match item:
        case object(record=inner) | object(original=inner) | object(flow=inner) | object(kv=inner) | object(item=inner):
            return get_number(inner)
        case object(source_port=port) | object(source=object(port=port)) | {"source": {"port": port}}:
            return int(port)
        case object(value=value) | {"value": value}:
            return int(value[:8])
        case object(address=text) | {"address": text} | {"key": text} | str(text):
            return int(text.rpartition(":")[2])
        case object(key=key):
            return int.from_bytes(key)
    return int(item)


def find_missing(t: Testbed, items: Iterable[Any]) -> set[int]:
    return set(t.expected) - set(map(get_number, items))


def read_new_flows(t: Testbed) -> Iterable[Any]:
    return t.client.flows.list(backend=NEW)


def read_written_keys(t: Testbed) -> Iterable[Any]:
    return (item for item in map(t.client.kv.get, t.keys) if item and item.value == t.keys[item.key])


def count_remote_flows(t: Testbed) -> list[int]:
    return [t.connect_remote().flows.count().flows]


def decode_sticks(responses: Iterable[Any]) -> Iterator[Any]:
    return (decode_stick_columns(item.batch).entries() for response in responses for item in response.batches)


def grpc_update(t: Testbed, **options: Any) -> list[Any]:
    return [t.grpc("Flow.Update", flows=flows, **options) for flows in split(t.flows.objects, 4_096)]


def rest_update(t: Testbed, method: str, **options: Any) -> list[Any]:
    return [t.rest(method, "/v1/flows", flows, **options) for flows in split(t.flows.json, 4_096)]


def grpc_flows(t: Testbed, **options: Any) -> list[Any]:
    return [flow for page in t.grpc_pages("Flow.List", limit=10_000, **options) for flow in page.flows]


def rest_list(t: Testbed, path: str, field: str, **options: Any) -> list[Any]:
    return [item for page in t.rest_pages("GET", path, limit=10_000, **options) for item in page[field]]


def grpc_events(t: Testbed, method: str, **options: Any) -> Iterator[Any]:
    return (event for response in t.grpc(method, **options) for event in response.events)


def write_flows(t: Testbed) -> None:
    with t.client.flows.writer() as writer:
        for record in t.flows.records:
            writer.put(record)


def assign_flows(t: Testbed, *, has_failed: bool) -> None:
    (affinity := t.keep(t.client.flows.affinity(timeout_s=10))).wait()
    for flow in t.flows.tuples:
        affinity.reassign(flow, OLD, lambda: NEW) if has_failed else affinity.get_or_assign(flow, lambda: NEW)


def mirror_flows(t: Testbed, *, is_shared: bool) -> Iterable[Any]:
    """Loads a mirror, and looks up each flow in it, or in a second one that shares its memory."""
    mirrors = [t.keep(t.client.flows.mirror(shared=is_shared and t.directory)) for _ in range(1 + is_shared)]
    return filter(mirrors[-1].get, t.flows.tuples)


async def put_concurrently(t: Testbed) -> None:
    async with aio.Client(timeout_s=60) as client:
        await asyncio.gather(*(client.kv.put(*item) for item in t.keys.items()))


def build_txn(t: Testbed, encode: Callable[[bytes], object] = bytes) -> dict[str, Any]:
    puts = [{"request_put": {"key": encode(key), "value": encode(value)}} for key, value in t.keys.items()]
    return {"compare": [{"key": encode(key), "target": "VERSION", "version": 0} for key in t.keys], "success": puts}


def use_lease(t: Testbed) -> None:
    """Grants a lease, attaches the keys to it, renews it and revokes it."""
    lease = t.grpc("Lease.LeaseGrant", TTL=60).ID
    for items in split(list(t.keys.items()), 100):
        t.grpc("KV.Txn", success=[{"request_put": {"key": k, "value": v, "lease": lease}} for k, v in items])
    next(t.grpc("Lease.LeaseKeepAlive", ID=lease))
    t.grpc("Lease.LeaseRevoke", ID=lease)


def put_under_lock(t: Testbed) -> None:
    for item in t.keys.items():
        with t.client.kv.lock("lock"):
            t.client.kv.put(*item)


def stream_backup(t: Testbed) -> list[int]:
    responses = list(t.grpc("Admin.Save"))
    content = b"".join(response.chunk for response in responses)
    return [t.size] * (blake2b(content, digest_size=32).digest() == responses[0].digest and len(content) > t.size)


def restore_backup(t: Testbed) -> None:
    options = (f"--config={t.directory}/dc2/cluster.yaml", f"--data-dir={t.directory}/dc2/node1")
    t.cli("snapshot restore --name node1 --lineage new", t.file, *options)
    t.nodes.start_remote(is_linked=False)


_FLOWS, _TABLE, _KEYS, _STICKS, _CALLS = (1, 9_973), (100, 400_009), (1, 4_999), (1, 29_989), (1, 199)
FEATURES: Final = {
    "flows: put": Feature(Testbed.given_no_flows, _FLOWS, read_new_flows,
        python=lambda t: t.client.flows.put(t.flows.records),
        grpc=lambda t: t.grpc("Flow.Put", flows=t.flows.objects),
        rest=lambda t: rest_update(t, "POST"),
        cli=lambda t: t.cli("flow put -", stdin=t.flows.text)),
    "flows: put batches": Feature(Testbed.given_no_flows, _FLOWS, read_new_flows,
        python=lambda t: [t.client.flows.put(batch) for batch in t.flows.batches],
        grpc=lambda t: [t.grpc("Flow.Put", batch=batch) for batch in t.flows.batches]),
    "flows: put with a writer": Feature(Testbed.given_no_flows, _FLOWS, read_new_flows, write_flows),
    "flows: claim": Feature(Testbed.given_no_flows, _FLOWS, read_new_flows,
        python=lambda t: t.client.flows.put(t.flows.records, if_absent=True),
        grpc=lambda t: grpc_update(t, if_absent=True),
        rest=lambda t: rest_update(t, "POST", if_absent=True),
        cli=lambda t: t.cli("flow put --if-absent -", stdin=t.flows.text)),
    "flows: update if unchanged": Feature(Testbed.given_flows, _FLOWS, read_new_flows,
        python=lambda t: t.client.flows.update(t.flows.records, fields=["backend"], if_backend=OLD),
        grpc=lambda t: grpc_update(t, fields=["backend"], if_backend=OLD),
        rest=lambda t: rest_update(t, "PATCH", fields="backend", if_backend=OLD),
        cli=lambda t: t.cli(f"flow update --backend {NEW} --if-backend {OLD}", *t.flows.ids)),
    "flows: assign": Feature(Testbed.given_no_flows, _CALLS, read_new_flows, partial(assign_flows, has_failed=False)),
    "flows: reassign": Feature(Testbed.given_flows, _CALLS, read_new_flows, partial(assign_flows, has_failed=True)),
    "flows: get": Feature(Testbed.given_flows, _FLOWS,
        python=lambda t: t.client.flows.get(t.flows.tuples),
        grpc=lambda t: t.grpc("Flow.Get", tuples=[flow.original for flow in t.flows.objects]).results,
        cli=lambda t: t.cli("flow get", *t.flows.ids)),
    "flows: get one by one": Feature(Testbed.given_flows, _CALLS,
        rest=lambda t: [t.rest("GET", f"/v1/flows/{key}") for key in t.flows.ids]),
    "flows: delete": Feature(Testbed.given_flows, _FLOWS, lambda t: find_missing(t, t.client.flows.list()),
        python=lambda t: t.client.flows.delete(t.flows.tuples),
        grpc=lambda t: t.grpc("Flow.Delete", tuples=[flow.original for flow in t.flows.objects]),
        rest=lambda t: list(t.rest_pages("DELETE", "/v1/flows", backend=OLD)),
        cli=lambda t: t.cli("flow del", *t.flows.ids)),
    "flows: list": Feature(Testbed.given_flows, _FLOWS, None, lambda t: t.client.flows.list(), grpc_flows,
        rest=lambda t: rest_list(t, "/v1/flows", "flows"),
        cli=lambda t: t.cli("flow list -n 10000")),
    "flows: list as a table": Feature(Testbed.given_flows, _FLOWS,
        cli=lambda t: [line.split()[1] for line in t.cli("flow list -n 10000", is_table=True) if ":443" in line]),
    "flows: watch": Feature(Testbed.given_flows, _FLOWS,
        python=lambda t: t.take(change.flows for change in t.keep(t.client.flows.watch(from_index=t.index))),
        grpc=lambda t: t.take(event.flows for event in grpc_events(t, "Flow.Watch", from_index=t.index)),
        rest=lambda t: t.take(event.get("flows", ()) for event in t.rest_events(types="flow", from_index=t.index)),
        cli=lambda t: t.take(event["flows"] for event in t.cli_events(f"flow watch --from-index {t.index}"))),
    "flows: watch a snapshot of batches": Feature(Testbed.given_flows, _FLOWS,
        grpc=lambda t: t.take(decode_batch(e.batch) for e in grpc_events(t, "Flow.Watch", snapshot=1, batches=1))),
    "flows: mirror": Feature(Testbed.given_flows, _FLOWS, None, partial(mirror_flows, is_shared=False)),
    "flows: shared mirror": Feature(Testbed.given_flows, _FLOWS, None, partial(mirror_flows, is_shared=True)),
    "table: put columns": Feature(Testbed.given_columns, _TABLE, lambda t: [t.client.flows.count().flows],
        python=lambda t: t.client.flows.put(t.columns)),
    "table: search": Feature(Testbed.given_needles, _TABLE,
        python=lambda t: t.client.flows.list(port=443),
        grpc=lambda t: grpc_flows(t, filter={"address": ["192.0.2.0/24", "2001:db8::/64"]}),
        rest=lambda t: rest_list(t, "/v1/flows", "flows", backend=OLD),
        cli=lambda t: t.cli("flow list -n 1000 --protocol tcp")),
    "table: rank": Feature(Testbed.given_needles, _TABLE, None, lambda t: t.client.flows.first("bytes", limit=100),
        cli=lambda t: t.cli("flow list -n 100 --sort bytes")),
    "table: count": Feature(Testbed.given_table, _TABLE,
        python=lambda t: [count.flows for count in t.client.flows.count(by_backend=True).counts],
        grpc=lambda t: [t.grpc("Flow.Count", by_tcp_state=True).flows],
        rest=lambda t: [t.rest("GET", "/v1/flows/count")["flows"]],
        cli=lambda t: [t.cli("flow count")["flows"]]),
    "table: mirror": Feature(Testbed.given_table, _TABLE, None, lambda t: [len(t.keep(t.client.flows.mirror()))]),
    "table: status": Feature(Testbed.given_table, _TABLE, None, lambda t: [t.client.cluster.status().flows],
        grpc=lambda t: [t.grpc("Cluster.Status").flows],
        rest=lambda t: [t.rest("GET", "/v1/status")["flows"]],
        cli=lambda t: [node["flows"] for node in t.cli("status")["nodes"] if node["role"] == "leader"]),
    "table: snapshot and stream it": Feature(Testbed.given_table, _TABLE, grpc=stream_backup,
        python=lambda t: [t.size] * (sum(map(len, t.client.admin.save())) > t.size)),  # which verifies the digest
    "table: back up": Feature(Testbed.given_table, _TABLE, lambda t: [t.cli("snapshot verify", t.file)["flows"]],
        rest=lambda t: t.file.write_bytes(t.http.get("/v1/snapshot").content),
        cli=lambda t: t.cli("snapshot save", t.file)),
    "table: restore and start": Feature(Testbed.given_backup, _TABLE, count_remote_flows, cli=restore_backup),
    "table: restart a follower": Feature(lambda t, size: (t.given_table(size), t.nodes.stop_follower())[0], _TABLE,
        cli=lambda t: t.nodes.start_follower()),
    "links: write and wait": Feature(Testbed.given_no_flows, _FLOWS, lambda t: t.connect_remote().flows.list(),
        python=lambda t: t.client.flows.put(t.flows.records, until="applied:dc2"),
        rest=lambda t: rest_update(t, "POST", until="applied:dc2"),
        cli=lambda t: t.cli("flow put --until applied:dc2 -", stdin=t.flows.text)),
    "links: start and copy": Feature(lambda t, size: t.nodes.wipe_remote() or t.given_table(size), _TABLE,
        count_remote_flows, cli=lambda t: t.nodes.start_remote(is_linked=True)),
    "keys: put": Feature(Testbed.given_no_keys, _CALLS, read_written_keys,
        python=lambda t: [t.client.kv.put(*item) for item in t.keys.items()],
        grpc=lambda t: [t.grpc("KV.Put", key=key, value=value) for key, value in t.keys.items()],
        rest=lambda t: [t.rest("PUT", f"/v1/kv/{key.decode()}", value) for key, value in t.keys.items()]),
    "keys: put concurrently": Feature(Testbed.given_no_keys, (10, 997), read_written_keys,
        python=lambda t: asyncio.run(put_concurrently(t))),
    "keys: put a value of bytes": Feature(lambda t, size: t.given_no_keys(1, size), (10, 1_000_003), read_written_keys,
        python=lambda t: t.client.kv.put("k/000000", *t.keys.values()),
        rest=lambda t: t.rest("PUT", "/v1/kv/k/000000", *t.keys.values()),
        cli=lambda t: t.cli("kv put k/000000 -", stdin=t.keys[b"k/000000"].decode())),
    "keys: get": Feature(Testbed.given_keys, _CALLS, None, lambda t: map(t.client.kv.get, t.keys),
        grpc=lambda t: [t.grpc("KV.Range", key=key).kvs[0] for key in t.keys],
        rest=lambda t: [t.rest("GET", f"/v1/kv/{key.decode()}") for key in t.keys]),
    "keys: range": Feature(Testbed.given_keys, _KEYS, None, lambda t: t.client.kv.prefix("k/"),
        grpc=lambda t: t.grpc("KV.Range", **_ALL_KEYS).kvs,
        rest=lambda t: rest_list(t, "/v1/kv", "keys", prefix="k/"),
        cli=lambda t: t.cli("kv get --prefix k/")),
    "keys: range in etcd's JSON": Feature(Testbed.given_keys, _KEYS,
        rest=lambda t: [b64decode(kv["value"]) for kv in t.rest("POST", "/v3/kv/range", _REST_KEYS)["kvs"]]),
    "keys: transaction": Feature(Testbed.given_no_keys, (1, 127), read_written_keys,
        python=lambda t: t.client.kv.txn().when(*(version(key) == 0 for key in t.keys))
            .then(*(put(*item) for item in t.keys.items())).commit(),
        grpc=lambda t: t.grpc("KV.Txn", **build_txn(t)),
        rest=lambda t: t.rest("POST", "/v3/kv/txn", build_txn(t, lambda data: b64encode(data).decode()))),
    "keys: delete a range": Feature(Testbed.given_keys, _KEYS, lambda t: find_missing(t, t.client.kv.prefix("k/")),
        python=lambda t: t.client.kv.delete("k/", prefix=True),
        grpc=lambda t: t.grpc("KV.DeleteRange", **_ALL_KEYS),
        rest=lambda t: t.rest("POST", "/v3/kv/deleterange", _REST_KEYS),
        cli=lambda t: t.cli("kv del --prefix --yes k/")),
    "keys: lease": Feature(Testbed.given_keys, _KEYS, lambda t: find_missing(t, t.client.kv.prefix()), grpc=use_lease),
    "keys: lock": Feature(Testbed.given_no_keys, (1, 47), read_written_keys, put_under_lock),
    "keys: watch": Feature(Testbed.given_keys, _KEYS,
        python=lambda t: t.take(zip(t.keep(t.client.kv.watch("k/", prefix=True, from_revision=t.index)))),
        grpc=lambda t: t.take(zip(
            grpc_events(t, "Watch.Watch", create_request=_ALL_KEYS | {"start_revision": t.index}))),
        cli=lambda t: t.take(zip(t.cli_events(f"kv watch -p k/ --revision {t.index}")))),
    "keys: mirror": Feature(Testbed.given_keys, _KEYS, None, lambda t: t.keep(t.client.kv.mirror("k/"))),
    "uncached keys: get": Feature(Testbed.given_uncached_keys, _CALLS, None, lambda t: map(t.client.kv.get, t.keys)),
    "uncached keys: put": Feature(Testbed.given_uncached_keys, (1, 997), read_written_keys, Testbed.put_keys),
    "uncached keys: range": Feature(lambda t, size: t.given_uncached_keys(1) and range(size), (1, 14_983),
        python=lambda t: t.client.kv.range("k/", prefix=True, limit=t.size).items),
    "sticks: put": Feature(Testbed.given_no_sticks, _STICKS, lambda t: t.client.sticks.list("web"),
        python=lambda t: t.client.sticks.put(TABLE, t.sticks),
        grpc=lambda t: t.grpc("Stick.Put", definition=table_bytes(TABLE), batch=encode_entries(t.sticks))),
    "sticks: list": Feature(Testbed.given_sticks, _STICKS, None, lambda t: t.client.sticks.list("web"),
        grpc=lambda t: t.take(decode_sticks(t.grpc_pages("Stick.List", table="web", limit=10_000))),
        rest=lambda t: rest_list(t, "/v1/stick/web", "entries"),
        cli=lambda t: t.cli("stick list web -n 100000")),
    "sticks: watch a snapshot": Feature(Testbed.given_sticks, _STICKS,
        python=lambda t: t.take(change.entries for change in t.keep(t.client.sticks.watch(snapshot=True))),
        grpc=lambda t: t.take(decode_sticks(t.grpc("Stick.Watch", snapshot=True)))),
    "sticks: clear a server": Feature(Testbed.given_sticks, _STICKS, lambda t: find_missing(t, t.client.sticks.list()),
        python=lambda t: t.client.sticks.clear("web", server="web1"),
        rest=lambda t: list(t.rest_pages("DELETE", "/v1/stick/web", server="web1")),
        cli=lambda t: t.cli("stick clear web --server web1 --yes")),
    "backends: list": Feature(Testbed.given_backends, (1, 499),
        python=lambda t: t.client.backends.list(service=t.service)[0].backends,
        grpc=lambda t: t.grpc("Backend.List", service=t.service).services[0].backends,
        rest=lambda t: t.rest("GET", "/v1/backends/status", service=t.service)["services"][0]["backends"],
        cli=lambda t: t.cli("backend list --service", t.service)[0]["backends"]),
    "backends: drain": Feature(Testbed.given_backends, (1, 97),
        lambda t: [b for b in t.client.backends.list(service=t.service)[0].backends if b.state == "draining"],
        python=lambda t: t.client.backends.change_states(t.backends, service=t.service, **_DRAIN),
        grpc=lambda t: t.grpc("Backend.Change", backends=t.backends, service=t.service, **_DRAIN),
        rest=lambda t: t.rest("POST", "/v1/backends/status", dict(_DRAIN, backends=t.backends, service=t.service)),
        cli=lambda t: t.cli("backend drain --force --service", t.service, *t.backends)),
}  # fmt: skip
ROWS: Final = {
    f"{name}, {interface}, {label} ({size:,})": (feature, operation, size)
    for name, feature in FEATURES.items()
    for label, size in zip(("small", "large"), feature.sizes, strict=True)
    for interface in ("python", "grpc", "rest", "cli")
    if (operation := getattr(feature, interface))
}


class Cost(NamedTuple):
    wall_s: float
    client_cpu_s: float
    nodes_cpu_s: float


class _ParentNodes:
    def __init__(self, parent: Connection) -> None:
        self._parent = parent

    def __getattr__(self, name: str) -> Callable[..., Any]:
        def call(**options: Any) -> Any:
            self._parent.send((name, options))
            return self._parent.recv()

        return call


def _read_client_cpu_s() -> float:
    return time.process_time() + sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])


def _measure(t: Testbed, feature: Feature, operation: Operation, size: int) -> Cost:
    read_nodes_s = partial(t.nodes.read_cpu_s, when_idle=size == feature.sizes[1])
    with t.cleanup:
        t.size, t.expected = size, list(feature.given(t, size))
        nodes_s, client_s, started_s = read_nodes_s(), _read_client_cpu_s(), time.perf_counter()
        items = operation(t) if feature.read_back else list(operation(t))
        wall_s, client_s = time.perf_counter() - started_s, _read_client_cpu_s() - client_s
        cost = Cost(wall_s, client_s, sum(cpu_s - nodes_s.get(pid, 0) for pid, cpu_s in read_nodes_s().items()))
        numbers = sorted(map(get_number, feature.read_back(t) if feature.read_back else items))
    assert numbers == t.expected, f"got {len(numbers)} items {numbers[:5]}, not {len(t.expected)} {t.expected[:5]}"
    return cost


def serve_rows(parent: Connection) -> None:
    """Responds to the name of a row with its median cost in a few repetitions, or with the text of its failure."""
    with ExitStack() as stack:
        testbed = Testbed(stack, _ParentNodes(parent), *parent.recv())
        while name := parent.recv():
            costs, until_s = [], time.monotonic() + _REPEATS_S
            try:
                while not costs or (len(costs) < _REPEATS_MAX and time.monotonic() < until_s):
                    costs.append(_measure(testbed, *ROWS[name]))
                parent.send(Cost(*map(median, zip(*costs, strict=True))))
            except Exception:  # noqa: BLE001
                parent.send(traceback.format_exc(limit=-3))
