"""Runs the same scenarios against a Kubernetes API server backed by Rocinante and one backed by etcd.

A scenario fails if the API server loses an object, or misses or duplicates an event. The timings are only for
comparison."""

import http.client
import itertools
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import httpx

from rocinante.errors import RocinanteError
from rocinante.tools.bench.clusters import BenchmarkCluster
from rocinante.tools.bench.worker_pool import wait_until
from tests.benchmarks.systems import EtcdCluster, RocinanteCluster
from tests.e2e.kubernetes.apiserver import ApiServer, quantile_ms
from tests.faults.chaos.restarts import kill_leaders, restart_all

OBJECT_COUNT: Final = 500
THREADS: Final = 8
WAIT_TIMEOUT_S: Final = 240.0
WATCH_S: Final = 600
LARGE_OBJECT_BYTES: Final = 1_000_000
"""Size of a large object. Kubernetes accepts ConfigMaps of up to 1 MiB."""
LARGE_OBJECT_COUNT: Final = 210


def config_maps_path(namespace: str) -> str:
    return f"/api/v1/namespaces/{namespace}/configmaps"


def create_namespace(api: ApiServer, name: str) -> str:
    """Creates a namespace and returns the API path of its ConfigMaps."""
    api.call("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
    return config_maps_path(name)


def run_concurrently(action: Callable[[int], object], numbers: Iterable[int]) -> None:
    with ThreadPoolExecutor(THREADS) as pool:
        list(pool.map(action, numbers))


def list_names(api: ApiServer, path: str, page_size: int = 100) -> set[str]:
    """Lists object names page by page, and asserts that all pages have the same revision and no duplicates."""
    listed: list[str] = []
    revisions, token = set(), ""
    while True:
        response = api.call("GET", f"{path}?limit={page_size}&continue={token}")
        listed += [item["metadata"]["name"] for item in response["items"]]
        revisions.add(response["metadata"]["resourceVersion"])
        if not (token := response["metadata"].get("continue", "")):
            assert len(revisions) == 1, f"the pages have different revisions: {revisions}"
            assert len(listed) == len(set(listed)), "an object is listed twice"
            return set(listed)


class ConfigMapWatcher:
    """Watches ConfigMaps in a background thread.

    Like Kubernetes' own clients, it resumes after the last event, and relists if the API server no longer has the
    events since then."""

    def __init__(self, api: ApiServer, path: str) -> None:
        self.add_counts: Counter[str] = Counter()
        """Number of ADDED events per object name."""
        self.relist_count = 0
        self._api, self._path = api, path
        self._revision = api.call("GET", f"{path}?limit=1")["metadata"]["resourceVersion"]
        self._is_stopped = False
        self._thread = threading.Thread(target=self._watch_loop, daemon=True)
        self._thread.start()

    def _watch_loop(self) -> None:
        while not self._is_stopped:
            try:
                for event in self._api.watch(self._path, self._revision, WATCH_S):
                    if event["type"] == "ERROR":
                        self._relist()
                        break
                    meta = event["object"]["metadata"]
                    self._revision = meta["resourceVersion"]
                    self.add_counts[meta["name"]] += event["type"] == "ADDED"
                    if self._is_stopped:
                        return
            except OSError, http.client.HTTPException:
                time.sleep(0.2)

    def _relist(self) -> None:
        response = self._api.call("GET", self._path)
        self._revision = response["metadata"]["resourceVersion"]
        self.add_counts |= Counter(item["metadata"]["name"] for item in response["items"])
        self.relist_count += 1

    def end(self, expected: set[str]) -> None:
        """Waits until the watch has seen all `expected` objects, stops it, and asserts that each was added only
        once."""
        wait_until(lambda: expected <= set(self.add_counts), "the watch has seen all objects", timeout_s=WAIT_TIMEOUT_S)
        self._is_stopped = True
        self._api.call("POST", self._path, {"metadata": {"name": "end"}})
        self._thread.join(WAIT_TIMEOUT_S)
        assert not self._thread.is_alive(), "the watch stopped delivering events"
        repeated = [name for name, count in self.add_counts.items() if count > 1]
        assert not repeated, f"the watch delivered duplicates: {repeated[:5]}"


def run_object_lifecycle(api: ApiServer, system: BenchmarkCluster) -> str:
    """Creates, patches, lists and deletes objects, and returns a summary of the timings."""
    path = create_namespace(api, "objects")
    watcher = ConfigMapWatcher(api, path)
    expected = {f"c{number}" for number in range(OBJECT_COUNT)}
    before, cpu_s, started_s = api.store_latencies(), system.total_cpu_s(), time.monotonic()
    run_concurrently(
        lambda n: api.call("POST", path, {"metadata": {"name": f"c{n}"}, "data": {"v": "x" * 1000}}),
        range(OBJECT_COUNT),
    )
    run_concurrently(lambda n: api.call("PATCH", f"{path}/c{n}", {"data": {"v": str(n)}}), range(OBJECT_COUNT))
    listed = list_names(api, path)
    assert expected <= listed, f"{len(expected - listed)} objects are missing"
    run_concurrently(lambda n: api.call("DELETE", f"{path}/c{n}"), range(0, OBJECT_COUNT, 2))
    assert not list_names(api, path) & {f"c{number}" for number in range(0, OBJECT_COUNT, 2)}, (
        "deleted objects are still listed"
    )
    elapsed_s, cpu_s, after = time.monotonic() - started_s, system.total_cpu_s() - cpu_s, api.store_latencies()
    watcher.end(expected)
    latencies = ", ".join(
        f"{operation} {quantile_ms(before[operation], after[operation], 0.5):g}/"
        f"{quantile_ms(before[operation], after[operation], 0.99):g} ms"
        for operation in ("create", "update", "delete")
    )
    return f"{elapsed_s:.1f} s, node CPU time {cpu_s:.1f} s; store latency p50/p99: {latencies}"


def run_compaction(api: ApiServer, system: BenchmarkCluster) -> str:
    """Checks that the store rejects reads of old revisions after the API server has compacted them."""
    path = create_namespace(api, "compaction")
    api.call("POST", path, {"metadata": {"name": "kept"}})
    started_s = time.monotonic()

    def is_compacted() -> bool:
        response = httpx.post(f"http://{system.endpoint('leader')}/v3/kv/range", json={"key": "AA==", "revision": "2"})
        return "has been compacted" in response.text

    wait_until(is_compacted, "old revisions are compacted", timeout_s=WAIT_TIMEOUT_S)
    assert "kept" in list_names(api, path)
    return f"old revisions are rejected after {time.monotonic() - started_s:.0f} s"


def run_restarts(api: ApiServer, system: BenchmarkCluster) -> str:
    """Kills leaders and restarts all nodes while objects are written and watched, and checks that none is lost."""
    path = create_namespace(api, "restarts")
    watcher, is_ended = ConfigMapWatcher(api, path), threading.Event()
    acknowledged: list[tuple[str, float]] = []
    failed: Counter[str] = Counter()

    def write(writer: int) -> None:
        number = 0
        while not is_ended.is_set():
            number += 1
            name = f"x{writer}-{number}"
            try:
                status, response = api.send_request("POST", path, {"metadata": {"name": name}})
            except (OSError, http.client.HTTPException) as error:
                status, response = 0, {"message": repr(error)}
            if status == 201:
                acknowledged.append((name, time.monotonic()))
            else:
                failed[str(response.get("message"))[:100]] += 1

    threads = [threading.Thread(target=write, args=(writer,)) for writer in range(4)]
    for thread in threads:
        thread.start()
    try:
        kill_leaders(system, 2)
        restart_all(system, 1)
    finally:
        is_ended.set()
        for thread in threads:
            thread.join()
    expected = {name for name, _ in acknowledged}
    lost = expected - list_names(api, path, 500)
    assert not lost, f"{len(lost)} acknowledged objects were lost: {sorted(lost)[:5]}"
    watcher.end(expected)
    times = sorted(earlier for _, earlier in acknowledged)
    gap_s = max(later - earlier for earlier, later in itertools.pairwise(times))
    return (
        f"{len(expected):,} written, 0 lost, {failed.total()} failed, longest pause {gap_s:.1f} s, "
        f"{watcher.relist_count} watch relists {dict(failed) or ''}"
    )


def run_large_objects(api: ApiServer, system: BenchmarkCluster) -> str:
    """Restarts the API server with 200 MiB of one resource type, which it must read before it is ready."""
    path = create_namespace(api, "large")
    run_concurrently(
        lambda n: api.call("POST", path, {"metadata": {"name": f"l{n}"}, "data": {"v": "x" * LARGE_OBJECT_BYTES}}),
        range(LARGE_OBJECT_COUNT),
    )
    cpu_s, elapsed_s = system.total_cpu_s(), api.restart()
    listed = list_names(api, path, 50)
    assert len(listed) == LARGE_OBJECT_COUNT, f"only {len(listed)} of {LARGE_OBJECT_COUNT} objects are listed"
    return f"ready after {elapsed_s:.1f} s, node CPU time {system.total_cpu_s() - cpu_s:.1f} s"


SCENARIOS: Final = {
    "objects": run_object_lifecycle,
    "compaction": run_compaction,
    "restarts": run_restarts,
    "large": run_large_objects,
}
SYSTEMS: Final[dict[str, type[RocinanteCluster] | type[EtcdCluster]]] = {
    "rocinante": RocinanteCluster,
    "etcd": EtcdCluster,
}


SCENARIO_ERRORS: Final = (
    AssertionError,
    RuntimeError,
    OSError,
    http.client.HTTPException,
    httpx.HTTPError,
    RocinanteError,
)


def run_scenarios(program: Path, directory: Path, scenarios: Iterable[str], systems: Iterable[str]) -> list[str]:
    """Runs the selected scenarios on each system and returns the names of those that failed."""
    failed = []
    for name in systems:
        with (
            SYSTEMS[name](directory / name) as system,
            ApiServer(program, directory / f"{name}-api", system.endpoints()) as api,
        ):
            for scenario in scenarios:
                try:
                    print(f"{name:9} {scenario}: {SCENARIOS[scenario](api, system)}", flush=True)
                except SCENARIO_ERRORS:  # Continue, because the other scenarios are independent.
                    failed.append(f"{name} {scenario}")
                    print(f"{name:9} {scenario}: FAILED\n{traceback.format_exc()}", flush=True)
    return failed
