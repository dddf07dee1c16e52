"""Tests of the flow mirror that several processes share: readers never see a partial change, and the mirror outlives
its updater process."""

import errno
import gc
import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path

import pytest

from rocinante.client import Client, FlowSelection
from rocinante.client.mirror.shared import header as shared_header
from rocinante.client.mirror.shared.double_buffer import Ipv4FastPath, SharedTableReader, SharedTableWriter
from rocinante.client.mirror.shared.header import GENERATION_BITS, SharedHeader
from rocinante.client.mirror.shared.mirror import SharedMirrorFiles
from rocinante.errors import Closed, FailedPrecondition, InvalidArgument, ResourceExhausted, Unavailable
from rocinante.flows import FlowFilter, FlowRecord, encode_batch, unpack_record
from rocinante.tables.flows import FlowTables
from tests.integration.client.flow_helpers import FULL_RECORD, sorted_rows, tcp_record
from tests.integration.client.servers import WAIT_TIMEOUT_S, InProcessCluster
from tests.integration.client.shared_mirror_writer import FLOWS, pack_keys
from tests.support.polling import wait_until

MIRROR_PROGRAM = """
import sys
from rocinante.client import Client
with Client(sys.argv[1]) as client, client.flows.mirror(shared=sys.argv[2]) as mirror:
    print(len(mirror), flush=True)
    sys.stdin.read()
"""
INTERPRETED_PROGRAM = """
import sys
from tests.support.interpreted import import_from_source
import_from_source()
from rocinante.client import Client
from tests.integration.client.flow_helpers import tcp_record
with Client(sys.argv[1]) as client, client.flows.mirror(shared=sys.argv[2]) as mirror:
    assert all(tcp_record(number) in mirror for number in range(1_000))
    print("found", flush=True)
    sys.stdin.read()
"""


def file_suffixes(directory: Path) -> set[str]:
    return {path.name.partition(".")[2] for path in directory.glob("rocinante-*/*")}


@contextmanager
def running_python(*program: str) -> Iterator[subprocess.Popen[str]]:
    """Runs a Python process for the duration of the context, which starts after the process has printed its first
    line."""
    command, root = [sys.executable, *program], Path(__file__).parents[3]
    with subprocess.Popen(command, cwd=root, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline().strip(), "the process exited"
            yield process
        finally:
            process.kill()


def test_close_frees_the_table_without_a_garbage_collection(client: Client, tmp_path: Path) -> None:
    def is_table_mapped() -> bool:
        mappings = Path("/proc/self/maps").read_text().splitlines()
        return any(str(tmp_path) in line and ".head" not in line for line in mappings)

    client.flows.put([tcp_record(1)])
    gc.disable()
    try:
        with client.flows.mirror(shared=tmp_path) as mirror:
            assert tcp_record(1) in mirror
            assert is_table_mapped()
        wait_until(lambda: not is_table_mapped())
    finally:
        gc.enable()


@pytest.mark.slow
def test_shared_mirror_outlives_updater_process(single_node: InProcessCluster, client: Client, tmp_path: Path) -> None:
    client.flows.put([tcp_record(number) for number in range(500)])
    stop = threading.Event()
    written = [0]

    def write() -> None:
        with client.flows.writer() as writer:
            while not stop.is_set():
                written[0] += 1
                writer.put([tcp_record(number, mark=written[0]) for number in range(written[0] % 7, 500, 7)])
                writer.flush()

    with (
        running_python("-c", MIRROR_PROGRAM, single_node.endpoints[0], str(tmp_path)) as other,
        client.flows.mirror(shared=tmp_path) as mirror,
    ):
        assert mirror._updater is None, "the other process is the updater"  # type: ignore[attr-defined]
        thread = threading.Thread(target=write)
        thread.start()
        try:
            wait_until(lambda: written[0] > 20)
            other.kill()  # while it is applying changes
            other.wait()
            assert tcp_record(7) in mirror
            before = mirror.index
            wait_until(lambda: mirror.index > before + 20)
        finally:
            stop.set()
            thread.join()
        mirror.wait(client.flows.delete(tcp_record(1)))
        assert sorted_rows(mirror) == sorted_rows(client)
        assert mirror._header.version >> GENERATION_BITS == 1, "the takeover must reuse the existing table"  # type: ignore[attr-defined]
    assert file_suffixes(tmp_path) == set(), "the last process must remove the files"


@pytest.mark.slow
def test_compiled_and_interpreted_processes_share_a_mirror(single_node, client, tmp_path):
    records = [tcp_record(number) for number in range(1_000)]
    client.flows.put(records)
    program = "-c", INTERPRETED_PROGRAM, single_node.endpoints[0], str(tmp_path)
    with running_python(*program), client.flows.mirror(shared=tmp_path) as mirror:
        assert mirror._updater is None, "the interpreted process is the updater"
        assert all(record in mirror for record in records)
    with client.flows.mirror(shared=tmp_path) as mirror, running_python(*program):
        assert mirror._updater is not None


def test_second_mirror_takes_over_updates_when_first_is_closed(single_node: InProcessCluster, tmp_path: Path) -> None:
    with (
        Client(single_node.endpoints, timeout_s=WAIT_TIMEOUT_S) as client,
        Client(single_node.endpoints, timeout_s=WAIT_TIMEOUT_S) as other,
    ):
        first = client.flows.mirror(shared=tmp_path)
        second, third = (
            other.flows.mirror(shared=str(tmp_path)),
            other.flows.mirror(FlowSelection(port=1), shared=tmp_path),
        )
        assert len({path.stem for path in tmp_path.glob("rocinante-*/*")}) == 2, (
            "mirrors with equal selections must share files"
        )
        second.wait(client.flows.put([tcp_record(1), FULL_RECORD]))
        assert sorted_rows(first) == sorted_rows(second) == sorted_rows(client)
        assert (len(third), second.problem) == (0, None)
        client.close()  # also closes the updating mirror
        second.wait(other.flows.put(tcp_record(2)))
        assert tcp_record(2) in second
        with pytest.raises(Closed, match="this mirror is closed"):
            first.get(tcp_record(1))
        first.close()
        second.close()
        second.close()
        third.close()
    assert file_suffixes(tmp_path) == set()


def create_table(directory: Path) -> tuple[SharedMirrorFiles, SharedTableWriter, SharedTableReader]:
    """Creates a shared table without a cluster, and returns its files, writer and reader."""
    mirror_files = SharedMirrorFiles(directory, "flows")
    assert mirror_files.try_acquire_updater_lock()
    writer = SharedTableWriter(mirror_files.create(1, 1 << 24), 1, mirror_files.head, FlowFilter())
    return mirror_files, writer, SharedTableReader(mirror_files.head, mirror_files.open, lambda: Unavailable("none"))


@pytest.mark.slow
def test_reader_never_sees_partial_change(tmp_path: Path) -> None:
    """Another process updates the table continuously and is killed during a change."""
    with running_python("-m", "tests.integration.client.shared_mirror_writer", str(tmp_path)) as writer:
        mirror_files = SharedMirrorFiles(tmp_path, "flows")
        view = SharedTableReader(mirror_files.head, mirror_files.open, lambda: Unavailable("none"))
        keys = pack_keys(FLOWS)
        seen_values: set[int] = set()
        deadline_s = time.monotonic() + WAIT_TIMEOUT_S
        while len(seen_values) < 5 and time.monotonic() < deadline_s:
            for flow in FLOWS[::20]:
                entry = view.find(flow.key())
                assert entry is not None
                assert entry.record.mark == entry.record.packets_original == entry.record.bytes_reply
            columns = view.find_columns(keys, ("mark", "bytes_reply"))
            assert columns is not None
            values = {*columns[1].mark.tolist(), *columns[1].bytes_reply.tolist()}
            assert (len(columns[0]), len(values)) == (len(FLOWS), 1)
            assert len(view.list_flows(FlowFilter(), len(FLOWS), b"", 0).flows) == len(FLOWS)
            seen_values |= values
        assert len(seen_values) >= 5
        writer.kill()
        writer.wait()
        recovered = SharedTableWriter.take_over(
            mirror_files.open(1, writes=True), mirror_files.head.version, mirror_files.head, FlowFilter()
        )
        assert [side.count_flow_records() for side in recovered._buffers] == [len(FLOWS)] * 2
        mirror_files.leave()


@pytest.mark.parametrize("changes", [1, 2])
def test_reader_retries_after_two_concurrent_changes(
    changes: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The buffer being read stays valid for one change. After a second change, the reader must retry."""
    mirror_files, shared, view = create_table(tmp_path)
    first_flow, second_flow = tcp_record(1).original, tcp_record(2).original
    values, reads, find = count(1), [], Ipv4FastPath.find

    def change() -> None:
        value = next(values)
        (batch,) = encode_batch([FlowRecord(flow, updated_ms=1, mark=value) for flow in (first_flow, second_flow)])
        shared.put("dc1", batch)
        shared.commit_changes(value)

    def read_marks(tables: FlowTables) -> list[int]:
        marks = []
        for flow in (first_flow, second_flow):
            entry = tables.get(flow.key(), 0, "")
            assert entry is not None
            marks.append(unpack_record(entry.key, entry.value).mark)
            for _ in range(changes if not reads else 0):
                change()
            reads.append(flow)
        return marks

    def find_slowly(fast_path: Ipv4FastPath, key: bytes) -> bytes | None:
        for _ in range(changes if not reads else 0):
            change()
        reads.append(key)
        return find(fast_path, key)

    change()
    shared.publish()
    first, second = view._call_locked(read_marks)
    assert first == second
    assert len(reads) == 2 * changes
    reads.clear()
    monkeypatch.setattr(Ipv4FastPath, "find", find_slowly)
    assert view.find(first_flow.key()) is not None
    assert len(reads) == changes
    mirror_files.leave()


def test_takeover_recovers_from_interrupted_change(tmp_path: Path) -> None:
    mirror_files, shared, view = create_table(tmp_path)
    (names,) = encode_batch([tcp_record(number, backend_name=f"web-{number}") for number in range(50)])
    (plain,) = encode_batch([tcp_record(number) for number in range(50, 3000)])
    for batch in (names, plain):
        shared.put("dc1", batch)
    shared.commit_changes(1)
    shared.publish()
    for number in range(30):  # each put uses new heap space for the names, until the heap is compacted
        shared.put("dc1", names)
        shared.commit_changes(number + 2)
    shared.put("dc2", plain)
    shared.delete("dc1", pack_keys([tcp_record(number).original for number in range(40)]), 16)
    recovered = SharedTableWriter.take_over(
        mirror_files.open(1, writes=True), mirror_files.head.version, mirror_files.head, FlowFilter()
    )
    assert (recovered.index, len(recovered._buffers[0]._tables.tables)) == (31, 1), (
        "the uncommitted change must be discarded"
    )
    for index, buffer in enumerate(recovered._buffers):
        assert buffer.count_flow_records() == 3000, index
    recovered.delete("dc1", pack_keys([tcp_record(number).original for number in range(3000)]), 16)
    recovered.commit_changes(40)
    assert (view.count_flow_records(), view.find(tcp_record(1).key)) == (0, None)
    recovered.put("dc1", names)
    recovered.commit_changes(41)
    entry = view.find(tcp_record(7).key)
    assert entry is not None
    assert entry.record.backend_name == "web-7"
    mirror_files.leave()


def test_abandoned_mirror_files_are_removed(tmp_path: Path) -> None:
    """After all users of a mirror have crashed, the next process removes its files, even if that process uses another
    mirror."""
    mirror_files, _, _ = create_table(tmp_path)
    for file in (mirror_files._users_file, mirror_files._updater_lock_file):
        file.close()  # as the kernel does when a process dies
    assert file_suffixes(tmp_path) == {"users", "head", "1"}
    other = SharedMirrorFiles(tmp_path, "other")
    assert {path.name for path in tmp_path.glob("rocinante-*/*")} == {"other.users", "other.head"}
    assert all(path.stat().st_mode & 0o077 == 0 for path in tmp_path.glob("rocinante-*/*"))
    other.leave()


@pytest.mark.slow
def test_shared_mirror_reports_insufficient_space(
    single_node: InProcessCluster, client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    allocate, free_bytes = os.posix_fallocate, [500_000]

    def limited_fallocate(descriptor: int, first: int, size: int) -> None:
        free_bytes[0] -= size
        if free_bytes[0] < 0:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        allocate(descriptor, first, size)

    monkeypatch.setattr(os, "posix_fallocate", limited_fallocate)
    monkeypatch.setattr("rocinante.client.constants.MIRROR_OVERFLOW_RETRY_S", 0.01)
    client.flows.put([tcp_record(number) for number in range(5000)])
    with pytest.raises(
        ResourceExhausted, match=r"not enough space for the shared mirror in .* \(No space left on device\)"
    ):
        client.flows.mirror(shared=tmp_path)
    free_bytes[0] = 1 << 40
    with client.flows.mirror(shared=tmp_path) as mirror:
        assert len(mirror) == 5000
        free_bytes[0] = 0
        client.flows.put([tcp_record(number) for number in range(5000, 9000)])
        wait_until(lambda: isinstance(mirror.problem, ResourceExhausted))
        free_bytes[0] = 1 << 40
        wait_until(lambda: mirror.problem is None)
        assert len(mirror) == 9000
    with pytest.raises(ResourceExhausted, match="increase bytes_max or narrow the selection"):
        client.flows.mirror(shared=tmp_path, bytes_max=100_000)


def test_shared_mirror_rejects_invalid_options(client: Client, tmp_path: Path) -> None:
    with pytest.raises(InvalidArgument, match="on_change: is not supported by a shared mirror"):
        client.flows.mirror(shared=tmp_path, on_change=print)
    with pytest.raises(InvalidArgument, match="shared: must be True or a directory, not int"):
        client.flows.mirror(shared=3)  # type: ignore[arg-type]
    with pytest.raises(FailedPrecondition, match=r"cannot use directory .*nowhere: No such file or directory"):
        client.flows.mirror(shared=tmp_path / "nowhere")
    (tmp_path / f"rocinante-{os.geteuid()}").mkdir(mode=0o755)
    with pytest.raises(FailedPrecondition, match="that only this user can read"):
        client.flows.mirror(shared=tmp_path)


@pytest.mark.parametrize("syscall", [shared_header._FUTEX_SYSCALL, None], ids=["futex", "none"])
def test_publish_wakes_waiting_reader(syscall: int | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_header, "_FUTEX_SYSCALL", syscall)
    with (tmp_path / "head").open("w+b") as file:
        header = SharedHeader(file)
    change_count = header.change_count
    threading.Timer(0.05, header.publish_version, (1 << GENERATION_BITS, 7)).start()
    deadline_s = time.monotonic() + WAIT_TIMEOUT_S
    while header.index != 7:
        header.wait(change_count, deadline_s - time.monotonic())
        assert time.monotonic() < deadline_s
