"""Tests of the flow mirror that several processes share: readers never see a partial change, and the mirror outlives
its updater process."""

from __future__ import annotations

import errno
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
from rocinante.client.mirror.shared import header as shared_head
from rocinante.client.mirror.shared.double_buffer import Narrow, SharedTable, SharedView
from rocinante.client.mirror.shared.header import FIRST_TURNS, Head
from rocinante.client.mirror.shared.mirror import SharedFiles
from rocinante.errors import Closed, FailedPrecondition, InvalidArgument, ResourceExhausted, Unavailable
from rocinante.flows import FlowFilter, FlowRecord, encode_batch, unpack_record
from rocinante.tables.flows import FlowTables
from tests.integration.client.flow_helpers import FULL, rows, tcp
from tests.integration.client.servers import PATIENCE_S, Cluster
from tests.integration.client.shared_mirror_writer import FLOWS, keys_of
from tests.support.polling import wait_until

SHARES = """
import sys
from rocinante.client import Client
with Client(sys.argv[1]) as client, client.flows.mirror(shared=sys.argv[2]) as mirror:
    print(len(mirror), flush=True)
    sys.stdin.read()
"""


def files(directory: Path) -> set[str]:
    return {path.name.partition(".")[2] for path in directory.glob("rocinante-*/*")}


@contextmanager
def running(*program: str) -> Iterator[subprocess.Popen[str]]:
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


def test_it_outlives_the_process_that_follows_for_all(one: Cluster, client: Client, tmp_path: Path) -> None:
    client.flows.put([tcp(number) for number in range(500)])
    over = threading.Event()
    written = [0]

    def write() -> None:
        with client.flows.writer() as writer:
            while not over.is_set():
                written[0] += 1
                writer.put([tcp(number, mark=written[0]) for number in range(written[0] % 7, 500, 7)])
                writer.flush()

    with (
        running("-c", SHARES, one.endpoints[0], str(tmp_path)) as other,
        client.flows.mirror(shared=tmp_path) as mirror,
    ):
        assert mirror._updater is None, "the other process is the updater"  # type: ignore[attr-defined]
        thread = threading.Thread(target=write)
        thread.start()
        try:
            wait_until(lambda: written[0] > 20)
            other.kill()  # while it is applying changes
            other.wait()
            assert tcp(7) in mirror
            before = mirror.index
            wait_until(lambda: mirror.index > before + 20)
        finally:
            over.set()
            thread.join()
        mirror.wait(client.flows.delete(tcp(1)))
        assert rows(mirror) == rows(client)
        assert mirror._header.version >> FIRST_TURNS == 1, "the takeover must reuse the existing table"  # type: ignore[attr-defined]
    assert files(tmp_path) == set(), "the last process must remove the files"


def test_one_follows_for_all_and_the_others_take_over(one: Cluster, tmp_path: Path) -> None:
    with Client(one.endpoints, timeout_s=PATIENCE_S) as client, Client(one.endpoints, timeout_s=PATIENCE_S) as other:
        first = client.flows.mirror(shared=tmp_path)
        second, third = (
            other.flows.mirror(shared=str(tmp_path)),
            other.flows.mirror(FlowSelection(port=1), shared=tmp_path),
        )
        assert len({path.stem for path in tmp_path.glob("rocinante-*/*")}) == 2, "mirrors with equal selections must share files"
        second.wait(client.flows.put([tcp(1), FULL]))
        assert rows(first) == rows(second) == rows(client)
        assert (len(third), second.problem) == (0, None)
        client.close()  # also closes the updating mirror
        second.wait(other.flows.put(tcp(2)))
        assert tcp(2) in second
        with pytest.raises(Closed, match="this mirror is closed"):
            first.get(tcp(1))
        first.close()
        second.close()
        second.close()
        third.close()
    assert files(tmp_path) == set()


def table(directory: Path) -> tuple[SharedFiles, SharedTable, SharedView]:
    """Creates a shared table without a cluster, and returns its files, writer and reader."""
    place = SharedFiles(directory, "flows")
    assert place.follow()
    made = SharedTable(place.create(1, 1 << 24), 1, place.head, FlowFilter())
    return place, made, SharedView(place.head, place.open, lambda: Unavailable("none"))


def test_who_reads_never_sees_half_of_a_change(tmp_path: Path) -> None:
    """Another process updates the table continuously and is killed during a change."""
    with running("-m", "tests.integration.client.shared_mirror_writer", str(tmp_path)) as writer:
        place = SharedFiles(tmp_path, "flows")
        view = SharedView(place.head, place.open, lambda: Unavailable("none"))
        keys = keys_of(FLOWS)
        seen: set[int] = set()
        until_s = time.monotonic() + PATIENCE_S
        while len(seen) < 5 and time.monotonic() < until_s:
            for flow in FLOWS[::20]:
                one = view.find(flow.key())
                assert one is not None
                assert one.record.mark == one.record.packets_original == one.record.bytes_reply
            found = view.find_columns(keys, ("mark", "bytes_reply"))
            assert found is not None
            figures = {*found[1].mark.tolist(), *found[1].bytes_reply.tolist()}
            assert (len(found[0]), len(figures)) == (len(FLOWS), 1)
            assert len(view.flows_list(FlowFilter(), len(FLOWS), b"", 0).flows) == len(FLOWS)
            seen |= figures
        assert len(seen) >= 5
        writer.kill()
        writer.wait()
        left = SharedTable.left(place.open(1, writes=True), place.head.version, place.head, FlowFilter())
        assert [side.flows_count() for side in left._sides] == [len(FLOWS)] * 2
        place.leave()


@pytest.mark.parametrize("changes", [1, 2])
def test_what_changes_under_the_eyes(changes: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The buffer being read stays valid for one change. After a second change, the reader must retry."""
    place, shared, view = table(tmp_path)
    one, other = tcp(1).original, tcp(2).original
    figures, looked, find = count(1), [], Narrow.find

    def change() -> None:
        figure = next(figures)
        (batch,) = encode_batch([FlowRecord(flow, updated_ms=1, mark=figure) for flow in (one, other)])
        shared.put("dc1", batch)
        shared.settle(figure)

    def look(tables: FlowTables) -> list[int]:
        marks = []
        for flow in (one, other):
            entry = tables.get(flow.key(), 0, "")
            assert entry is not None
            marks.append(unpack_record(entry.key, entry.value).mark)
            for _ in range(changes if not looked else 0):
                change()
            looked.append(flow)
        return marks

    def find_slowly(narrow: Narrow, key: bytes) -> bytes | None:
        for _ in range(changes if not looked else 0):
            change()
        looked.append(key)
        return find(narrow, key)

    change()
    shared.show()
    first, second = view._piece(look)
    assert first == second
    assert len(looked) == 2 * changes
    looked.clear()
    monkeypatch.setattr(Narrow, "find", find_slowly)
    assert view.find(one.key()) is not None
    assert len(looked) == changes
    place.leave()


def test_what_a_process_left_in_the_midst_of_a_change_is_gone_on_with(tmp_path: Path) -> None:
    place, shared, view = table(tmp_path)
    (names,) = encode_batch([tcp(number, backend_name=f"web-{number}") for number in range(50)])
    (plain,) = encode_batch([tcp(number) for number in range(50, 3000)])
    for batch in (names, plain):
        shared.put("dc1", batch)
    shared.settle(1)
    shared.show()
    for number in range(30):  # each put uses new heap space for the names, until the heap is compacted
        shared.put("dc1", names)
        shared.settle(number + 2)
    shared.put("dc2", plain)
    shared.delete("dc1", keys_of([tcp(number).original for number in range(40)]), 16)
    left = SharedTable.left(place.open(1, writes=True), place.head.version, place.head, FlowFilter())
    assert (left.index, len(left._sides[0]._tables.tables)) == (31, 1), "the uncommitted change must be discarded"
    for index, side in enumerate(left._sides):
        assert side.flows_count() == 3000, index
    left.delete("dc1", keys_of([tcp(number).original for number in range(3000)]), 16)
    left.settle(40)
    assert (view.flows_count(), view.find(tcp(1).key)) == (0, None)
    left.put("dc1", names)
    left.settle(41)
    found = view.find(tcp(7).key)
    assert found is not None
    assert found.record.backend_name == "web-7"
    place.leave()


def test_what_nobody_uses_any_more_goes(tmp_path: Path) -> None:
    """After all users of a mirror have crashed, the next process removes its files, even if that process uses another
    mirror."""
    place, _, _ = table(tmp_path)
    for file in (place._users, place._owner):
        file.close()  # as the kernel does when a process dies
    assert files(tmp_path) == {"users", "head", "1"}
    other = SharedFiles(tmp_path, "other")
    assert {path.name for path in tmp_path.glob("rocinante-*/*")} == {"other.users", "other.head"}
    assert all(path.stat().st_mode & 0o077 == 0 for path in tmp_path.glob("rocinante-*/*"))
    other.leave()


def test_where_there_is_no_room_it_says_so(
    one: Cluster, client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    allocate, room = os.posix_fallocate, [500_000]

    def bounded(descriptor: int, first: int, size: int) -> None:
        room[0] -= size
        if room[0] < 0:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        allocate(descriptor, first, size)

    monkeypatch.setattr(os, "posix_fallocate", bounded)
    monkeypatch.setattr("rocinante.client.bounds.MIRROR_FULL_PAUSE_S", 0.01)
    client.flows.put([tcp(number) for number in range(5000)])
    with pytest.raises(ResourceExhausted, match=r"not enough space for the shared mirror in .* \(No space left on device\)"):
        client.flows.mirror(shared=tmp_path)
    room[0] = 1 << 40
    with client.flows.mirror(shared=tmp_path) as mirror:
        assert len(mirror) == 5000
        room[0] = 0
        client.flows.put([tcp(number) for number in range(5000, 9000)])
        wait_until(lambda: isinstance(mirror.problem, ResourceExhausted))
        room[0] = 1 << 40
        wait_until(lambda: mirror.problem is None)
        assert len(mirror) == 9000
    with pytest.raises(ResourceExhausted, match="increase bytes_max or narrow the selection"):
        client.flows.mirror(shared=tmp_path, bytes_max=100_000)


def test_refusals(client: Client, tmp_path: Path) -> None:
    with pytest.raises(InvalidArgument, match="on_change: is not supported by a shared mirror"):
        client.flows.mirror(shared=tmp_path, on_change=print)
    with pytest.raises(InvalidArgument, match="shared: must be True or a directory, not int"):
        client.flows.mirror(shared=3)  # type: ignore[arg-type]
    with pytest.raises(FailedPrecondition, match=r"cannot use directory .*nowhere: No such file or directory"):
        client.flows.mirror(shared=tmp_path / "nowhere")
    (tmp_path / f"rocinante-{os.geteuid()}").mkdir(mode=0o755)
    with pytest.raises(FailedPrecondition, match="that only this user can read"):
        client.flows.mirror(shared=tmp_path)


@pytest.mark.parametrize("number", [shared_head._NUMBER, None], ids=["futex", "none"])
def test_who_waits_is_woken(number: int | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_head, "_FUTEX_SYSCALL", number)
    with (tmp_path / "head").open("w+b") as file:
        head = Head(file)
    told = head.told
    threading.Timer(0.05, head.show, (1 << FIRST_TURNS, 7)).start()
    until_s = time.monotonic() + PATIENCE_S
    while head.index != 7:
        head.wait(told, until_s - time.monotonic())
        assert time.monotonic() < until_s
