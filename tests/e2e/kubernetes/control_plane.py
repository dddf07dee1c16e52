"""Runs the same scenarios against a Kubernetes API server backed by Rocinante and one backed by etcd.

A scenario fails if the API server loses an object, or misses or duplicates an event. The timings are only for
comparison."""

from __future__ import annotations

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
from rocinante.tools.bench.worker_pool import until
from tests.benchmarks.systems import Etcd, Rocinante, System
from tests.e2e.kubernetes.apiserver import ApiServer, quantile_ms
from tests.faults.chaos.restarts import kill_leaders, restart_all

OBJECTS: Final = 500
THREADS: Final = 8
AGREED_S: Final = 240.0
WATCH_S: Final = 600
LARGE: Final = 1_000_000
"""Size of a large object. Kubernetes accepts ConfigMaps of up to 1 MiB."""
LARGE_COUNT: Final = 210


def maps(namespace: str) -> str:
    return f"/api/v1/namespaces/{namespace}/configmaps"


def make_namespace(api: ApiServer, name: str) -> str:
    """Creates a namespace and returns the API path of its ConfigMaps."""
    api.call("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
    return maps(name)


def many(act: Callable[[int], object], numbers: Iterable[int]) -> None:
    with ThreadPoolExecutor(THREADS) as pool:
        list(pool.map(act, numbers))


def names(api: ApiServer, path: str, page: int = 100) -> set[str]:
    """Lists object names page by page, and asserts that all pages have the same revision and no duplicates."""
    found: list[str] = []
    revisions, token = set(), ""
    while True:
        answer = api.call("GET", f"{path}?limit={page}&continue={token}")
        found += [each["metadata"]["name"] for each in answer["items"]]
        revisions.add(answer["metadata"]["resourceVersion"])
        if not (token := answer["metadata"].get("continue", "")):
            assert len(revisions) == 1, f"the pages have different revisions: {revisions}"
            assert len(found) == len(set(found)), "an object is listed twice"
            return set(found)


class Following:
    """Watches ConfigMaps in a background thread.

    Like Kubernetes' own clients, it resumes after the last event, and relists if the API server no longer has the
    events since then."""

    def __init__(self, api: ApiServer, path: str) -> None:
        self.seen: Counter[str] = Counter()
        """Number of ADDED events per object name."""
        self.lists = 0
        self._api, self._path = api, path
        self._revision = api.call("GET", f"{path}?limit=1")["metadata"]["resourceVersion"]
        self._is_ended = False
        self._thread = threading.Thread(target=self._follow, daemon=True)
        self._thread.start()

    def _follow(self) -> None:
        while not self._is_ended:
            try:
                for event in self._api.watch(self._path, self._revision, WATCH_S):
                    if event["type"] == "ERROR":
                        self._list()
                        break
                    meta = event["object"]["metadata"]
                    self._revision = meta["resourceVersion"]
                    self.seen[meta["name"]] += event["type"] == "ADDED"
                    if self._is_ended:
                        return
            except (OSError, http.client.HTTPException):
                time.sleep(0.2)

    def _list(self) -> None:
        answer = self._api.call("GET", self._path)
        self._revision = answer["metadata"]["resourceVersion"]
        self.seen |= Counter(each["metadata"]["name"] for each in answer["items"])
        self.lists += 1

    def end(self, expected: set[str]) -> None:
        """Waits until the watch has seen all `expected` objects, stops it, and asserts that each was added only
        once."""
        until(lambda: expected <= set(self.seen), "the watch has seen all objects", timeout_s=AGREED_S)
        self._is_ended = True
        self._api.call("POST", self._path, {"metadata": {"name": "end"}})
        self._thread.join(AGREED_S)
        assert not self._thread.is_alive(), "the watch stopped delivering events"
        repeated = [name for name, times in self.seen.items() if times > 1]
        assert not repeated, f"the watch delivered duplicates: {repeated[:5]}"


def objects(api: ApiServer, system: System) -> str:
    """Creates, patches, lists and deletes objects, and returns a summary of the timings."""
    path = make_namespace(api, "objects")
    following = Following(api, path)
    wanted = {f"c{number}" for number in range(OBJECTS)}
    before, busy_s, began_s = api.store_times(), system.busy_s(), time.monotonic()
    many(lambda n: api.call("POST", path, {"metadata": {"name": f"c{n}"}, "data": {"v": "x" * 1000}}), range(OBJECTS))
    many(lambda n: api.call("PATCH", f"{path}/c{n}", {"data": {"v": str(n)}}), range(OBJECTS))
    found = names(api, path)
    assert wanted <= found, f"{len(wanted - found)} objects are missing"
    many(lambda n: api.call("DELETE", f"{path}/c{n}"), range(0, OBJECTS, 2))
    assert not names(api, path) & {f"c{number}" for number in range(0, OBJECTS, 2)}, "deleted objects are still listed"
    took_s, busy_s, after = time.monotonic() - began_s, system.busy_s() - busy_s, api.store_times()
    following.end(wanted)
    times = ", ".join(
        f"{operation} {quantile_ms(before[operation], after[operation], 0.5):g}/"
        f"{quantile_ms(before[operation], after[operation], 0.99):g} ms"
        for operation in ("create", "update", "delete")
    )
    return f"{took_s:.1f} s, node CPU time {busy_s:.1f} s; store latency p50/p99: {times}"


def compaction(api: ApiServer, system: System) -> str:
    """Checks that the store rejects reads of old revisions after the API server has compacted them."""
    path = make_namespace(api, "compaction")
    api.call("POST", path, {"metadata": {"name": "kept"}})
    began_s = time.monotonic()

    def is_compacted() -> bool:
        answer = httpx.post(f"http://{system.endpoint('leader')}/v3/kv/range", json={"key": "AA==", "revision": "2"})
        return "has been compacted" in answer.text

    until(is_compacted, "old revisions are compacted", timeout_s=AGREED_S)
    assert "kept" in names(api, path)
    return f"old revisions are rejected after {time.monotonic() - began_s:.0f} s"


def restarts(api: ApiServer, system: System) -> str:
    """Kills leaders and restarts all nodes while objects are written and watched, and checks that none is lost."""
    path = make_namespace(api, "restarts")
    following, is_ended = Following(api, path), threading.Event()
    acknowledged: list[tuple[str, float]] = []
    failed: Counter[str] = Counter()

    def write(writer: int) -> None:
        number = 0
        while not is_ended.is_set():
            number += 1
            name = f"x{writer}-{number}"
            try:
                status, answer = api.send_request("POST", path, {"metadata": {"name": name}})
            except (OSError, http.client.HTTPException) as error:
                status, answer = 0, {"message": repr(error)}
            if status == 201:
                acknowledged.append((name, time.monotonic()))
            else:
                failed[str(answer.get("message"))[:100]] += 1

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
    wanted = {name for name, _ in acknowledged}
    lost = wanted - names(api, path, 500)
    assert not lost, f"{len(lost)} acknowledged objects were lost: {sorted(lost)[:5]}"
    following.end(wanted)
    times = sorted(at for _, at in acknowledged)
    gap_s = max(later - at for at, later in itertools.pairwise(times))
    return (
        f"{len(wanted):,} written, 0 lost, {failed.total()} failed, longest pause {gap_s:.1f} s, "
        f"{following.lists} watch relists {dict(failed) or ''}"
    )


def large(api: ApiServer, system: System) -> str:
    """Restarts the API server with 200 MiB of one resource type, which it must read before it is ready."""
    path = make_namespace(api, "large")
    many(
        lambda n: api.call("POST", path, {"metadata": {"name": f"l{n}"}, "data": {"v": "x" * LARGE}}),
        range(LARGE_COUNT),
    )
    busy_s, took_s = system.busy_s(), api.restart()
    found = names(api, path, 50)
    assert len(found) == LARGE_COUNT, f"only {len(found)} of {LARGE_COUNT} objects are listed"
    return f"ready after {took_s:.1f} s, node CPU time {system.busy_s() - busy_s:.1f} s"


PARTS: Final = {"objects": objects, "compaction": compaction, "restarts": restarts, "large": large}
SYSTEMS: Final[dict[str, type[Rocinante] | type[Etcd]]] = {"rocinante": Rocinante, "etcd": Etcd}


FAILURES: Final = (AssertionError, RuntimeError, OSError, http.client.HTTPException, httpx.HTTPError, RocinanteError)


def run(program: Path, directory: Path, parts: Iterable[str], systems: Iterable[str]) -> list[str]:
    """Runs the selected scenarios on each system and returns the names of those that failed."""
    failed = []
    for name in systems:
        with (
            SYSTEMS[name](directory / name) as system,
            ApiServer(program, directory / f"{name}-api", system.endpoints()) as api,
        ):
            for part in parts:
                try:
                    print(f"{name:9} {part}: {PARTS[part](api, system)}", flush=True)
                except FAILURES:  # Continue, because the other scenarios are independent.
                    failed.append(f"{name} {part}")
                    print(f"{name:9} {part}: FAILED\n{traceback.format_exc()}", flush=True)
    return failed
