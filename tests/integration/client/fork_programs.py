"""Test programs that use a client, fork, and keep using it in both the parent and the children.

    python -m tests.integration.client.fork_programs NAME ENDPOINT URL

They run as separate processes because forking the test process would also copy the servers and threads of other tests.
Each program exits with status 0 if all its children did."""

import importlib.abc
import multiprocessing
import os
import sys
import tempfile
import threading
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from types import ModuleType

import pytest

from rocinante.client import Client, RestClient
from rocinante.client.txn import put, version
from rocinante.errors import FailedPrecondition, RocinanteError
from rocinante.flows import FlowRecord, FlowTuple

CHILDREN = 4
WRITES = 5
WAIT_TIMEOUT_S = 30.0


def make_record(number: int, client_port: int = 40_000) -> FlowRecord:
    return FlowRecord(FlowTuple.from_text("tcp", f"192.0.2.{number}:{client_port}", "198.51.100.7:443"), updated_ms=1)


def run_in_child(work: Callable[[], None]) -> int:
    """Runs `work` in a forked child and returns its PID. The child exits normally, running all `with` and `finally`
    blocks."""
    pid = os.fork()
    if pid:
        return pid
    work()
    sys.exit(0)


def wait_for_children(*children: int) -> None:
    exit_codes = [os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) for child in children]
    assert exit_codes == [0] * len(children), f"the children exited with {exit_codes}"


def write_keys(client: Client | RestClient, name: str) -> None:
    """Writes a fixed pattern of puts, overwrites, a delete and transactions under the prefix `name`."""
    for number in range(WRITES):
        client.kv.put(f"{name}/{number}", "v")
        client.kv.put(f"{name}/all", "v")
    assert client.kv.delete(f"{name}/0").deleted == 1
    if isinstance(client, Client):
        assert client.kv.txn().when(version(f"{name}/txn") == 0).then(put(f"{name}/txn", "v")).commit().succeeded
        assert client.kv.txn().when(version(f"{name}/txn") == 1).then(put(f"{name}/txn", "v")).commit().succeeded


def fork_and_write_keys(client: Client | RestClient) -> None:
    with client:
        write_keys(client, "parent")
        sessions = client._connection._sessions
        session = sessions.begin_write(client._connection.caller.deadline())
        sessions.end(session)
        names = [f"child-{number}" for number in range(CHILDREN)]
        wait_for_children(*[run_in_child(lambda name=name: write_keys(client, name)) for name in names])  # type: ignore[misc]
        write_keys(client, "after")
        later_session = sessions.begin_write(client._connection.caller.deadline())
        assert later_session.session is session.session, "a child closed the parent's session"


def fork_worker_pool(client: Client | RestClient) -> None:
    """Forks like a worker pool, or like a web server that preloads the application."""
    client.flows.put([make_record(200)])
    context = multiprocessing.get_context("fork")
    workers = [
        context.Process(target=client.flows.put, args=([make_record(number)],)) for number in range(1, CHILDREN + 1)
    ]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
    assert [worker.exitcode for worker in workers] == [0] * CHILDREN
    client.flows.put([make_record(201)])


def fork_during_writes(client: Client, rest: RestClient) -> None:
    """Forks while other threads are writing."""
    stop = threading.Event()
    errors: list[RocinanteError] = []
    written = dict.fromkeys(("grpc-0", "grpc-1", "rest", "flows"), 0)

    def write_until_stopped(name: str, write: Callable[[], object]) -> None:
        try:
            while not stop.is_set():
                write()
                written[name] += 1
        except RocinanteError as error:
            errors.append(error)

    with client.flows.writer() as writer:
        threads = [
            threading.Thread(target=write_until_stopped, args=("grpc-0", lambda: client.kv.put("grpc-0", "v"))),
            threading.Thread(target=write_until_stopped, args=("grpc-1", lambda: client.kv.put("grpc-1", "v"))),
            threading.Thread(target=write_until_stopped, args=("rest", lambda: rest.kv.put("rest", "v"))),
            threading.Thread(
                target=write_until_stopped, args=("flows", lambda: writer.put(make_record(99), until="committed"))
            ),
        ]
        for thread in threads:
            thread.start()

        def child(name: str, number: int) -> None:
            client.kv.put(name, "v")
            rest.kv.put(name, "v")
            writer.put(make_record(number), until="committed")

        try:
            for number in range(1, 9):
                wait_for_children(*[run_in_child(lambda n=n: child(f"busy-{n}", n)) for n in (number, number + 8)])  # type: ignore[misc]
        finally:
            stop.set()
            for thread in threads:
                thread.join()
    assert not errors
    assert min(written.values()) > 0
    for name in ("grpc-0", "grpc-1", "rest"):
        item = client.kv.get(name)
        assert item is not None
        assert item.version == written[name]


def fork_during_import() -> None:
    """Forks while another thread is importing a module that the child also needs."""
    import_started, fork_started = threading.Event(), threading.Event()
    os.register_at_fork(before=fork_started.set)

    class SlowImporter(importlib.abc.Loader, importlib.abc.MetaPathFinder):
        def find_spec(self, name: str, _path: object, _target: object = None) -> ModuleSpec | None:
            return ModuleSpec(name, self) if name == "slow" else None

        def exec_module(self, module: ModuleType) -> None:
            import_started.set()
            fork_started.wait()
            module.total = sum(range(1_000_000))  # type: ignore[attr-defined]

    sys.meta_path.insert(0, SlowImporter())
    thread = threading.Thread(target=importlib.import_module, args=("slow",))
    thread.start()
    import_started.wait()
    wait_for_children(run_in_child(lambda: importlib.import_module("slow").total))
    thread.join()


def fork_with_buffered_records(client: Client) -> None:
    """Checks that records buffered at the time of a fork stay with the parent. The writer targets a closed port."""
    unreachable_client = Client("127.0.0.1:1", discover=False, timeout_s=WAIT_TIMEOUT_S)
    writer = unreachable_client.flows.writer()
    writer.put([make_record(number) for number in range(1, 9)])

    def child() -> None:
        assert (writer.waiting, writer.in_flight_count) == (0, 0)
        assert writer.flush(timeout_s=WAIT_TIMEOUT_S).records == 0
        writer.close()

    wait_for_children(run_in_child(child))
    assert writer.waiting + writer.in_flight_count == 8
    os._exit(0)  # a normal close would block until a node accepts the records


def fork_with_open_watch(client: Client) -> None:
    """Checks that a watch stays with the parent and raises an error in a child. (docs/client.md does not guarantee that
    a child can make calls while its parent has an open watch.)"""
    with client.kv.watch("watched", from_revision=1) as events, client.flows.watch(snapshot=True) as changes:
        client.kv.put("watched", "1")
        assert next(events).item.value == b"1"
        next(changes)

        def expect_watch_error() -> None:
            for watch in (events, changes):
                with pytest.raises(FailedPrecondition, match="start a new watch after the fork"):
                    next(watch)  # type: ignore[call-overload]
            os._exit(0)

        wait_for_children(run_in_child(expect_watch_error), run_in_child(expect_watch_error))
        client.kv.put("watched", "2")
        assert next(events).item.value == b"2"

    def start_new_watch() -> None:
        with client.kv.watch("watched", from_revision=1) as child_watch:
            assert next(child_watch).item.value == b"1"

    wait_for_children(run_in_child(start_new_watch), run_in_child(start_new_watch))


def fork_with_mirrors(client: Client) -> None:
    """Checks that a mirror created before a fork resumes from its position in the parent and in each child, and that a
    shared mirror stays shared."""
    with (
        tempfile.TemporaryDirectory() as directory,
        client.flows.mirror(shared=directory) as shared,
        client.flows.mirror() as flows,
        client.kv.mirror("mirrored/") as keys,
    ):
        shared.wait(flows.wait(client.flows.put(make_record(1))))
        keys.wait(client.kv.put("mirrored/1", "1"))

        def check_mirrors() -> None:
            with Client(client.endpoints) as other:
                other.flows.put(make_record(253))
                other.kv.put("mirrored/1", "changed since the fork")
            entries = flows.get(make_record(1)), flows.get(make_record(253)), shared.get(make_record(1))
            assert None not in entries, "the first read must reflect all earlier writes"
            changed = keys.get("mirrored/1")
            assert changed is not None
            assert changed.value == b"changed since the fork"
            flows.wait(client.flows.put(make_record(os.getpid() % 250 + 2)))
            keys.wait(client.kv.put(f"mirrored/{os.getpid()}", "2"))
            assert make_record(os.getpid() % 250 + 2) in flows
            shared.wait(flows.index)
            assert make_record(os.getpid() % 250 + 2) in shared
            assert shared._updater is None, "the parent updates the mirror for all processes"  # type: ignore[attr-defined]
            assert f"mirrored/{os.getpid()}" in keys
            os._exit(0)

        wait_for_children(run_in_child(check_mirrors), run_in_child(check_mirrors))
        flows.wait(client.flows.put(make_record(254)))
        shared.wait(flows.index)
        assert len(shared) == len(flows)
        keys.wait(client.kv.put("mirrored/2", "2"))
        assert len(list(flows)) == len(list(client.flows.list()))
        assert list(keys) == list(client.kv.prefix("mirrored/"))


def fork_with_affinity(client: Client) -> None:
    """Checks that an affinity created before a fork works in the parent and in each child, and that all of them
    agree."""
    flows = [make_record(number).original for number in range(1, 21)]
    with client.flows.affinity(timeout_s=WAIT_TIMEOUT_S) as affinity:
        affinity.get_or_assign(flows[0], lambda: "10.0.0.1:1")
        streams = list(client._connection.transport.pipelines.values())

        def assign() -> None:
            backends = [affinity.get_or_assign(flow, lambda: f"10.0.0.2:{os.getpid() % 65536}") for flow in flows]
            assert backends == [entry and entry.backend for entry in client.flows.get(flows)]
            assert (backends[0], affinity.stats.fallbacks) == ("10.0.0.1:1", 0)

        children = [run_in_child(assign) for _ in range(CHILDREN)]
        assign()
        wait_for_children(*children)
        affinity.release(make_record(21).original)
        assert [stream.is_closed for stream in streams] == [False], "a child has disturbed the parent's write stream"


def main(name: str, endpoint: str, url: str) -> None:
    client, rest = Client(endpoint, timeout_s=WAIT_TIMEOUT_S), RestClient(url, timeout_s=WAIT_TIMEOUT_S)
    programs: dict[str, Callable[[], None]] = {
        "keys": lambda: fork_and_write_keys(client),
        "keys-rest": lambda: fork_and_write_keys(rest),
        "processes": lambda: fork_worker_pool(client),
        "processes-rest": lambda: fork_worker_pool(rest),
        "busy": lambda: fork_during_writes(client, rest),
        "importing": fork_during_import,
        "waiting": lambda: fork_with_buffered_records(client),
        "watching": lambda: fork_with_open_watch(client),
        "mirroring": lambda: fork_with_mirrors(client),
        "assigning": lambda: fork_with_affinity(client),
    }
    with client, rest:
        programs[name]()


if __name__ == "__main__":
    main(*sys.argv[1:])
