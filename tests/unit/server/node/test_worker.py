"""Tests the threads that keep the work on status records away from the event loop and from `housekeeping`."""

import threading
from unittest import mock

from rocinante.backends.records import BalancerReport, encode_report
from rocinante.flows import encode_batch
from rocinante.flows.session import StatusKind
from rocinante.server.node.bootstrap import DEFAULT_DEPENDENCIES
from rocinante.server.node.maintenance.drain_deadlines import DeadlineEnforcer
from rocinante.server.node.maintenance.worker import BackgroundWorker
from rocinante.state import command
from rocinante.tables.flow_commands import encode_put
from tests.fuzz.manual_node import ManualNode

TIMEOUT_S = 30


def test_worker_runs_a_waiting_task_once_and_survives_its_failure(caplog):
    worker = BackgroundWorker(thread_name="test")
    failing, done = mock.Mock(side_effect=ValueError), threading.Event()
    for task in failing, failing, done.set:
        worker.submit(task)
    worker.start()
    assert done.wait(TIMEOUT_S)
    worker.stop(TIMEOUT_S)
    assert failing.call_count == 1
    assert "a task of the thread test failed" in caplog.text
    assert "test" not in [thread.name for thread in threading.enumerate()]


def test_housekeeping_leaves_the_index_to_the_worker():
    with ManualNode.leader() as driven:
        node, directory = driven.node, driven.node.monitor.backends
        (batch,) = encode_batch(encode_report("web", StatusKind.REPORT, BalancerReport(1, 0, {}), 0))
        put = command.encode_command(command.CommandKind.FLOW_PUT, 0, 0, 0, encode_put("dc1", batch))
        node.state.apply(node.state.position.index + 1, 2, command.pack_commands([put]))
        node._deadlines = DeadlineEnforcer(node, directory, node.replica.proposer.propose_internal)
        with mock.patch.object(directory.feed, "open_index") as open_index:
            for check in node._list_periodic_checks(DEFAULT_DEPENDENCIES):
                check()
        assert not open_index.called
        assert node._check_worker._tasks == [node._deadlines.disable_overdue, directory.refresh]
