"""Imports point down only, and the pure parts stay pure (the house of ARCHITECTURE.md, as a table)."""

from __future__ import annotations

import sys
import tomllib
from collections.abc import Mapping
from functools import cache
from importlib.metadata import PackageNotFoundError, distribution, packages_distributions

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.architecture.source import ROOT, Import, Source, sources, sources_of_tests

COMMON = {
    "limits", "errors", "version", "identity", "named", "pb", "surroundings", "security", "formats", "resolver",
    "collector", "log_queue",
}  # fmt: skip
"""Everybody may import these, but the parts of `SELF_CONTAINED`."""

ALLOWED = {
    # from: its own package, COMMON, and
    "": "",
    "raft": "",
    "native": "",
    "flows": "errors named native",
    "sticks": "errors",
    "ratelimits": "sticks",
    "pb": "",
    "errors": "",
    "limits": "",
    "version": "",
    "identity": "",
    "named": "",
    "surroundings": "",
    "resolver": "",
    "collector": "",
    "log_queue": "",
    "security": "",
    "formats": "flows sticks",
    "state": "flows native sticks",
    "storage": "native raft",
    "wire": "",
    "peers": "native raft ports wire",
    "config": "",
    "access": "config state",
    "ports": "state",
    "monitoring": "ports state flows",
    "operations": "access ports state flows sticks",
    "services": "access native operations ports state flows sticks wire",
    "rest": "access wire operations ports state flows sticks ratelimits",
    "node": "native access wire federation peers services rest storage state flows sticks raft config monitoring ports",
    "client": "native state flows sticks ratelimits wire",
    "federation": "config flows ports state wire",
    "agents": "client config flows sticks ratelimits wire",
    "bench": "agents client demo dev flows ratelimits wire",
    "dev": "config client agents",
    "testing": "config client dev",
    "pods": "config client",
    "demo": "agents",
    "__main__": "cli",
    "cli": "native ratelimits sticks access node config client agents bench demo dev pods flows",
}

EXCEPTIONS: dict[tuple[str, str], str] = {
    # (module or package that imports, module that it imports from): why
    ("rocinante.cli.snapshot", "rocinante.state"): "the type of what it shows the counts of",
    (
        "rocinante.server.peers",
        "rocinante.storage.types",
    ): "the interface of a snapshot file, which peers carry; no engine",
}

SELF_CONTAINED = {"raft", "flows", "sticks"}
"""They import nothing of ours but themselves and what ALLOWED says, not even COMMON."""

PURE = {"raft", "flows", "sticks", "ratelimits", "state"}
NOT_PURE = {
    "asyncio", "concurrent", "datetime", "glob", "grpc", "io", "logging", "multiprocessing", "os", "pathlib", "plyvel",
    "queue", "secrets", "select", "selectors", "shutil", "signal", "socket", "ssl", "subprocess", "tempfile",
    "threading", "time", "uuid",
}  # fmt: skip
"""Clocks, threads, sockets, files, and randomness that is not injected."""
PURE_EXCEPTIONS: dict[tuple[str, str], str] = {
    ("rocinante.flows.column_input", "socket"): "its function that reads an address's text; there is no socket",
    ("rocinante.state.machine", "threading"): "the lock that lets readers in between two entries; it decides nothing",
    ("rocinante.tables.mmap_array", "secrets"): "a hash that nobody outside can know; nothing replicated depends on it",
    ("rocinante.state.kv.version_cache", "secrets"): "the same, for versions of keys",
}


def imported_parts(source: Source) -> list[tuple[Import, str]]:
    """(import, room of ours that it reaches into)."""
    found = []
    for each in source.imports:
        parts = each.full.split(".")
        if parts[0] == "rocinante":
            found.append((each, parts[1] if len(parts) > 1 else ""))
    return found


def exception_for(source: Source, each: Import) -> tuple[str, str] | None:
    for importer, imported in EXCEPTIONS:
        if f"{source.module}.".startswith(f"{importer}.") and f"{each.full}.".startswith(f"{imported}."):
            return importer, imported
    return None


def violations(source: Source) -> list[str]:
    own = source.package
    allowed = ALLOWED.get(own)
    if allowed is None:
        return [f"{source.relative}: '{own}' has no line in ALLOWED"]
    reachable = {own, *allowed.split()} | (set() if own in SELF_CONTAINED else COMMON)
    return [
        f"{source.relative}:{each.line}: {own} may not import {part} ({each.full})"
        for each, part in imported_parts(source)
        if part not in reachable
        and not (source.path.name == "__init__.py" and own == "" and part in COMMON)
        and not _is_root_name(each, part)
        and exception_for(source, each) is None
    ]


def _is_root_name(each: Import, part: str) -> bool:
    """`from rocinante import limits` is seen as rocinante.limits; `from rocinante import __version__` is the root's
    own."""
    return each.module == "rocinante" and part.startswith("__")


def test_imports_point_down_only() -> None:
    found = [line for source in sources() for line in violations(source)]
    assert not found, "\n".join(found)


def test_every_exception_is_used() -> None:
    """An exception that is no longer needed is taken out."""
    used = {exception_for(source, each) for source in sources() for each, _ in imported_parts(source)}
    assert not set(EXCEPTIONS) - used


def test_the_pure_parts_know_no_clock_thread_socket_or_file() -> None:
    found = [
        f"{source.relative}:{each.line}: {each.full}"
        for source in sources()
        if source.package in PURE
        for each in source.imports
        if each.module.split(".")[0] in NOT_PURE
        and not each.typing_only
        and (source.module, each.module.split(".")[0]) not in PURE_EXCEPTIONS
    ]
    assert not found, "\n".join(found)


def test_the_pure_parts_are_given_their_randomness() -> None:
    """`random.Random` as a type is fine; the module's functions share a global generator, and Random() seeds itself."""
    found = [
        f"{source.relative}:{each.line}: {each.full}"
        for source in sources()
        if source.package in PURE
        for each in source.imports
        if each.module == "random" and each.name != "Random"
    ]
    found += [
        f"{source.relative}: Random() without a seed"
        for source in sources()
        if source.package in PURE and "Random()" in source.text
    ]
    assert not found, "\n".join(found)


GIVEN_TIME = {"node", "federation", "peers"}
"""Packages that run in simulated nodes, too: their clocks and chance come from `rocinante/runtime_env.py`."""
TIME_OF_THEIR_OWN: dict[str, str] = {
    "rocinante.server.daemon.discovery": "waits for names, and asks other nodes, before there is a node here",
    "rocinante.server.daemon.main": "the process",
    "rocinante.server.daemon.systemd": "systemd's clock",
    "rocinante.server.node.consensus.drain": "sleeps while the node drains, on the process's thread",
    "rocinante.server.peers.channel": "the simulation has channels of its own",
}


def test_a_node_is_given_its_clocks_and_its_chance() -> None:
    found = {
        source.module: f"{source.relative}:{each.line}: {each.full}"
        for source in sources()
        if source.package in GIVEN_TIME
        for each in source.imports
        if each.module in ("time", "random", "secrets") and each.name != "Random"
    }
    assert found.keys() == TIME_OF_THEIR_OWN.keys(), "\n".join(found.values())


def test_every_third_party_import_is_declared() -> None:
    """The package's imports are in pyproject.toml's dependencies; those of the tests are there or in its groups dev and
    fuzz."""
    found = undeclared(sources(), declared())
    assert not found, f"not in pyproject.toml's dependencies: {found}"
    found = undeclared(sources_of_tests(), declared("build", "dev", "fuzz"))
    assert not found, f"not in pyproject.toml's dependency groups dev and fuzz: {found}"


def test_every_dependency_is_imported() -> None:
    modules = {each.module.split(".")[0] for source in sources() for each in source.imports}
    modules |= {"google"}  # the generated code's
    provided = {canonicalize_name(name) for top in modules for name in providers().get(top, [])}
    unused = {name for name in declared() - provided if is_installed(name)}
    assert not unused, "nobody imports these dependencies"


def declared(*groups: str) -> set[str]:
    """The distributions that pyproject.toml names: the software's, its extras', and those groups'."""
    document = tomllib.loads((ROOT / "pyproject.toml").read_text())
    lines = [*document["project"]["dependencies"]]
    lines += [line for extra in document["project"]["optional-dependencies"].values() for line in extra]
    lines += [line for group in groups for line in document["dependency-groups"][group]]
    return {canonicalize_name(Requirement(line).name) for line in lines}


@cache
def providers() -> Mapping[str, list[str]]:
    """Top-level module → the distributions that provide it."""
    return packages_distributions()


def undeclared(files: list[Source], names: set[str]) -> list[str]:
    found = []
    for source in files:
        for each in source.imports:
            top = each.module.split(".")[0]
            if top in sys.stdlib_module_names or top in {"rocinante", "tests"}:
                continue
            provided = {canonicalize_name(name) for name in providers().get(top, [])}
            # A package for one processor only is not installed on another, but is declared under its own name.
            if not provided & names and canonicalize_name(top) not in names:
                found.append(f"{source.relative}:{each.line}: {top}")
    return found


def is_installed(name: str) -> bool:
    try:
        distribution(name)
    except PackageNotFoundError:
        return False
    return True
