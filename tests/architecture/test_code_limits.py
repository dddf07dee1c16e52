"""Enforces code limits: function length, module docstrings, explicit exports and the use of broad exception
handlers."""

from __future__ import annotations

import ast

import pytest

from tests.architecture.source import ROOT, Source, sources, sources_of_tests

FUNCTION_LINES_MAX = 70
TEST_FUNCTION_LINES_MAX = 120

BROAD_EXCEPTS: dict[str, str] = {
    # Maps each function that catches `Exception` or more without re-raising to the reason why that is allowed.
    "rocinante/client/affinity/workers.py: Workers._run": "thread entry point: logged and retried",
    "rocinante/client/affinity/workers.py: Workers._report_conflicts": "application callback: logged",
    "rocinante/client/aio/bridge.py: finish": "re-raised in the waiting caller",
    "rocinante/client/sync.py: beside.run": "re-raised in the waiting caller",
    "rocinante/client/limits_sync.py: Exchange._publish_all": "thread entry point: logged and retried",
    "rocinante/client/mirror/base.py: Follower._run": "thread entry point: logged, and the mirror resyncs",
    "rocinante/client/mirror/base.py: Follower._tell": "application callback: logged, and mirroring continues",
    "rocinante/client/mirror/shared/double_buffer.py: SharedView._piece": "the result of reading a table that changed is discarded",
    "rocinante/client/writer/writer.py: FlowWriter._run": "thread entry point: logged and reported to all waiters",
    "rocinante/client/writer/writer.py: FlowWriter._report": "application callback: logged, and the writer continues",
    "rocinante/cli/main.py: run": "command entry point: prints one line instead of a traceback",
    "rocinante/server/links/manager.py: Links._update_views": "periodic update: logged, and the next one may succeed",
    "rocinante/server/links/puller.py: Puller._run_stream": "stream entry point: logged, and the stream reconnects",
    "rocinante/server/api/grpc/router.py: Router.carry_out": "request entry point: logged, returns INTERNAL",
    "rocinante/server/monitoring/monitor.py: Monitor.look": "periodic poll: logged, because its thread has other work",
    "rocinante/server/node/fatal.py: or_die.run": "thread entry point: stops the node",
    "rocinante/server/node/health.py: HealthMonitor._run": "thread entry point: logged, and the next check may succeed",
    "rocinante/server/node/maintenance/housekeeping.py: Housekeeping._run": "thread entry point: logged, and the next round may succeed",
    "rocinante/server/peers/channel.py: Channel._run": "task entry point: logged, and the channel reconnects",
    "rocinante/server/api/rest/app.py: RestApp._answer": "request entry point: logged, returns 500",
    "rocinante/server/api/grpc/etcd/kv.py: Together._answer": "request batch entry point: logged, returns INTERNAL",
    "rocinante/server/api/grpc/etcd/kv.py: Together._ask": "request batch entry point: logged, returns INTERNAL",
    "rocinante/net/transport.py: Inbox.pass_on": "re-raised in the waiting task",
    "rocinante/server/api/grpc/server.py: GrpcServer._serve": "thread entry point: passed to the caller of `start`",
}


def functions(source: Source) -> list[tuple[str, int, int]]:
    """Returns the name, first line and line count of every function and method, excluding decorators."""
    return [
        (node.name, node.lineno, (node.end_lineno or node.lineno) - node.lineno + 1)
        for node in ast.walk(source.tree)
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    ]


@pytest.mark.parametrize(
    ("files", "lines_max"),
    [(sources, FUNCTION_LINES_MAX), (sources_of_tests, TEST_FUNCTION_LINES_MAX)],
    ids=["package", "tests"],
)
def test_functions_are_short(files: object, lines_max: int) -> None:
    assert callable(files)
    long = [
        f"{source.relative}:{line}: {name} has {length} lines"
        for source in files()
        for name, line, length in functions(source)
        if length > lines_max
    ]
    assert not long, f"functions longer than {lines_max} lines:\n" + "\n".join(long)


def test_every_module_says_what_it_is() -> None:
    """A module's docstring documents its contract."""
    silent = [source.relative for source in sources() if source.text.strip() and not ast.get_docstring(source.tree)]
    assert not silent


def test_every_package_exports_by_name() -> None:
    missing = [
        source.relative
        for source in sources()
        if source.path.name == "__init__.py" and "__all__" not in _assigned(source.tree)
    ]
    assert not missing, f"packages without __all__: {missing}"


def _assigned(tree: ast.Module) -> dict[str, ast.expr]:
    found: dict[str, ast.expr] = {}
    for node in tree.body:
        if isinstance(node, ast.Assign):
            found |= {target.id: node.value for target in node.targets if isinstance(target, ast.Name)}
        elif isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name) and node.value is not None:
            found[node.target.id] = node.value
    return found


def broad_excepts(source: Source) -> list[tuple[str, int]]:
    """Returns the location ("file: function") and line of each broad exception handler that does not end by
    re-raising."""
    found: list[tuple[str, int]] = []

    def visit(node: ast.AST, inside: str) -> None:
        for child in ast.iter_child_nodes(node):
            name = inside
            if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
                name = f"{inside}.{child.name}" if inside else child.name
            if isinstance(child, ast.ExceptHandler) and _is_broad(child) and not _raises_again(child):
                found.append((f"{source.relative}: {inside}", child.lineno))
            visit(child, name)

    visit(source.tree, "")
    return found


def _is_broad(handler: ast.ExceptHandler) -> bool:
    if handler.type is None:
        return True
    types = handler.type.elts if isinstance(handler.type, ast.Tuple) else [handler.type]
    return any(ast.unparse(each) in {"Exception", "BaseException"} for each in types)


def _raises_again(handler: ast.ExceptHandler) -> bool:
    last = handler.body[-1]
    return isinstance(last, ast.Raise) and last.exc is None


def test_everything_is_caught_only_where_a_thread_or_a_request_begins() -> None:
    found = {place: line for source in sources() for place, line in broad_excepts(source)}
    unlisted = [f"{place} (line {line})" for place, line in found.items() if place not in BROAD_EXCEPTS]
    assert not unlisted, "catch specific exceptions, or add the function to BROAD_EXCEPTS with a reason:\n" + "\n".join(unlisted)
    gone = [place for place in BROAD_EXCEPTS if place not in found]
    assert not gone, f"stale entries in BROAD_EXCEPTS: {gone}"


def test_the_repository_names_no_machine() -> None:
    """No file may contain a home or scratch directory path, or the host name of a package index."""
    from tests.architecture.source import repository_files

    words = ["/wo" + "rk/", "/ro" + "ot/", "/tmp" + "/team", "/ho" + "me/", "pypi" + ".org", "files.python" + "hosted"]
    found = []
    for path in repository_files():
        if path.suffix in {".png", ".pcap", ".pcapng", ".woff2", ".ico"}:
            continue
        text = path.read_text(errors="replace")
        found += [f"{path.relative_to(ROOT)}: {word}" for word in words if word in text]
    assert not found, "\n".join(found)
