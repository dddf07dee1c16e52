"""Enforces code limits: function length, module docstrings, explicit exports and the use of broad exception
handlers."""

import ast

import pytest

from tests.architecture.source import ROOT, SourceFile, package_sources, sources_of_tests

pytestmark = pytest.mark.slow

FUNCTION_LINES_MAX = 70
TEST_FUNCTION_LINES_MAX = 120

BROAD_EXCEPTS: dict[str, str] = {
    # Maps each function that catches `Exception` or more without re-raising to the reason why that is allowed.
    "rocinante/client/shared_loop.py: SharedLoop._run": "thread entry point: logged and retried",
    "rocinante/client/affinity/workers.py: AffinityWorkers._run_worker_loop": "thread entry point: logged and retried",
    "rocinante/client/affinity/workers.py: AffinityWorkers._report_conflicts": "application callback: logged",
    "rocinante/client/backends/check_rounds.py: CheckRounds._run": "thread entry point: it is the check's result",
    "rocinante/client/lock.py: DistributedLock._on_lease_event": "application callback: logged",
    "rocinante/client/aio/bridge.py: drive_greenlet": "re-raised in the waiting caller",
    "rocinante/client/blocking_primitives.py: run_in_background.run_and_set_result": "re-raised in the waiting caller",
    "rocinante/client/rate_limit_sync.py: "
    "RateLimitCountExchange._run_publisher": "thread entry point: logged and retried",
    "rocinante/client/mirror/base.py: "
    "StreamingMirror._run_stream_loop": "thread entry point: logged, and the mirror resyncs",
    "rocinante/client/mirror/base.py: "
    "StreamingMirror._notify_change": "application callback: logged, and mirroring continues",
    "rocinante/client/mirror/shared/double_buffer.py: "
    "SharedTableReader._call_locked": "the result of reading a table that changed is discarded",
    "rocinante/client/writer/writer.py: "
    "FlowWriter._run_sender_loop": "thread entry point: logged and reported to all waiters",
    "rocinante/client/writer/writer.py: "
    "FlowWriter._report_batch": "application callback: logged, and the writer continues",
    "rocinante/cli/main.py: run": "command entry point: prints one line instead of a traceback",
    "rocinante/server/datacenter_links/manager.py: "
    "LinkManager._refresh_link_views": "periodic update: logged, and the next one may succeed",
    "rocinante/server/datacenter_links/import_stream.py: "
    "ImportStream._run_stream": "stream entry point: logged, and the stream reconnects",
    "rocinante/server/api/grpc/router.py: GrpcRouter.dispatch": "request entry point: logged, returns INTERNAL",
    "rocinante/server/monitoring/monitor.py: "
    "ClusterMonitor.run_checks": "periodic poll: logged, because its thread has other work",
    "rocinante/server/node/fatal.py: abort_on_error.run_guarded_target": "thread entry point: stops the node",
    "rocinante/server/node/health.py: "
    "HealthMonitor._run_health_checks": "thread entry point: logged, and the next check may succeed",
    "rocinante/server/node/maintenance/housekeeping.py: "
    "Housekeeping._run_tasks": "task entry point: logged, and the next round may succeed",
    "rocinante/server/node/maintenance/worker.py: "
    "BackgroundWorker._run": "thread entry point: logged, and the next task may succeed",
    "rocinante/server/peers/channel.py: "
    "PeerChannel._run_reconnect_loop": "task entry point: logged, and the channel reconnects",
    "rocinante/server/api/rest/app.py: RestApp._process_request": "request entry point: logged, returns 500",
    "rocinante/server/api/grpc/etcd/kv.py: "
    "RequestBatcher._send_responses": "request batch entry point: logged, returns INTERNAL",
    "rocinante/server/api/grpc/etcd/kv.py: "
    "RequestBatcher._submit_batch": "request batch entry point: logged, returns INTERNAL",
    "rocinante/server/api/grpc/watch/broadcast.py: "
    "WatchBroadcast._send_round": "event loop callback: logged, and all watches end",
    "rocinante/server/api/grpc/watch/broadcast.py: "
    "WatchBroadcast._try_send": "work for one view: logged, and its watches end",
    "rocinante/server/api/grpc/watch/broadcast.py: "
    "WatchBroadcast._send_to_members": "work for one watch: logged, and it ends",
    "rocinante/net/transport.py: ReceivedMessageQueue.put": "re-raised in the waiting task",
    "rocinante/server/api/grpc/server.py: GrpcServer._serve": "thread entry point: passed to the caller of `start`",
}


def list_functions(source: SourceFile) -> list[tuple[str, int, int]]:
    """Returns the name, first line and line count of every function and method, excluding decorators."""
    return [
        (node.name, node.lineno, (node.end_lineno or node.lineno) - node.lineno + 1)
        for node in ast.walk(source.tree)
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("files", "lines_max"),
    [(package_sources, FUNCTION_LINES_MAX), (sources_of_tests, TEST_FUNCTION_LINES_MAX)],
    ids=["package", "tests"],
)
def test_functions_are_within_length_limit(files: object, lines_max: int) -> None:
    assert callable(files)
    too_long = [
        f"{source.relative_path}:{line}: {name} has {length} lines"
        for source in files()
        for name, line, length in list_functions(source)
        if length > lines_max
    ]
    assert not too_long, f"functions longer than {lines_max} lines:\n" + "\n".join(too_long)


@pytest.mark.slow
def test_parallel_assignments_have_two_targets_on_one_line() -> None:
    """In a longer one, the reader must count to match each target with its value."""
    too_long = [
        f"{source.relative_path}:{node.lineno}"
        for source in package_sources()
        for node in ast.walk(source.tree)
        if isinstance(node, ast.Assign)
        and isinstance(node.targets[0], ast.Tuple)
        and isinstance(node.value, ast.Tuple)
        and (len(node.value.elts) > 2 or node.end_lineno != node.lineno)
    ]
    assert not too_long, "split these parallel assignments:\n" + "\n".join(too_long)


def test_every_module_has_docstring() -> None:
    """A module's docstring documents its contract."""
    undocumented = [
        source.relative_path
        for source in package_sources()
        if source.text.strip() and not ast.get_docstring(source.tree)
    ]
    assert not undocumented


def test_every_package_defines_dunder_all() -> None:
    missing = [
        source.relative_path
        for source in package_sources()
        if source.path.name == "__init__.py" and "__all__" not in _module_assignments(source.tree)
    ]
    assert not missing, f"packages without __all__: {missing}"


def _module_assignments(tree: ast.Module) -> dict[str, ast.expr]:
    assignments: dict[str, ast.expr] = {}
    for node in tree.body:
        if isinstance(node, ast.Assign):
            assignments |= {target.id: node.value for target in node.targets if isinstance(target, ast.Name)}
        elif isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name) and node.value is not None:
            assignments[node.target.id] = node.value
    return assignments


def find_broad_excepts(source: SourceFile) -> list[tuple[str, int]]:
    """Returns the location ("file: function") and line of each broad exception handler that does not end by
    re-raising."""
    handlers: list[tuple[str, int]] = []

    def visit(node: ast.AST, scope: str) -> None:
        for child in ast.iter_child_nodes(node):
            name = scope
            if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
                name = f"{scope}.{child.name}" if scope else child.name
            if isinstance(child, ast.ExceptHandler) and _is_broad(child) and not _reraises(child):
                handlers.append((f"{source.relative_path}: {scope}", child.lineno))
            visit(child, name)

    visit(source.tree, "")
    return handlers


def _is_broad(handler: ast.ExceptHandler) -> bool:
    if handler.type is None:
        return True
    types = handler.type.elts if isinstance(handler.type, ast.Tuple) else [handler.type]
    return any(ast.unparse(exception_type) in {"Exception", "BaseException"} for exception_type in types)


def _reraises(handler: ast.ExceptHandler) -> bool:
    last = handler.body[-1]
    return isinstance(last, ast.Raise) and last.exc is None


@pytest.mark.slow
def test_broad_excepts_match_allowlist() -> None:
    handlers = {location: line for source in package_sources() for location, line in find_broad_excepts(source)}
    unlisted = [f"{location} (line {line})" for location, line in handlers.items() if location not in BROAD_EXCEPTS]
    assert not unlisted, "catch specific exceptions, or add the function to BROAD_EXCEPTS with a reason:\n" + "\n".join(
        unlisted
    )
    stale = [location for location in BROAD_EXCEPTS if location not in handlers]
    assert not stale, f"stale entries in BROAD_EXCEPTS: {stale}"


def test_repository_has_no_host_specific_paths() -> None:
    """No file may contain a home or scratch directory path, or the host name of a package index."""
    from tests.architecture.source import repository_files

    forbidden = [
        "/wo" + "rk/",
        "/ro" + "ot/",
        "/tmp" + "/team",
        "/ho" + "me/",
        "pypi" + ".org",
        "files.python" + "hosted",
    ]
    violations = []
    for path in repository_files():
        if path.suffix in {".png", ".pcap", ".pcapng", ".woff2", ".ico"}:
            continue
        text = path.read_text(errors="replace")
        violations += [f"{path.relative_to(ROOT)}: {fragment}" for fragment in forbidden if fragment in text]
    assert not violations, "\n".join(violations)
