"""Enforces the layering of ARCHITECTURE.md, the purity of the core packages and the declared dependencies."""

from __future__ import annotations

import ast
import sys
import tomllib
from collections.abc import Mapping
from functools import cache
from graphlib import CycleError, TopologicalSorter
from importlib.metadata import PackageNotFoundError, distribution, packages_distributions

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.architecture.source import PACKAGE, ROOT, Import, Source, sources, sources_of_tests

COMMON = {
    "enums", "errors", "formats", "gc_tuning", "identity", "limits", "log_queue", "net.resolver", "net.tls",
    "net.tokens", "pb", "protocol_texts", "runtime_env", "version",
}  # fmt: skip
"""Layers that every layer may import, except those in SELF_CONTAINED."""

SELF_CONTAINED = {"flows", "raft", "sticks"}
"""Layers that may import only themselves and their row in ALLOWED."""

ALLOWED = {
    **dict.fromkeys(COMMON, ""),
    "formats": "flows sticks",
    # Packages that only group other layers
    "": "",
    "server": "",
    "server.api": "",
    "tools": "",
    # Libraries
    "config": "",
    "flows": "enums errors native",
    "native": "",
    "net": "",
    "net.ca": "",
    "raft": "",
    "ratelimit": "sticks",
    "state": "flows native sticks tables",
    "sticks": "errors",
    "storage": "native raft",
    "tables": "flows native",
    # The server
    "server.interfaces": "state tables",
    "server.auth": "config state",
    "server.peers": "native net raft server.interfaces",
    "server.links": "config flows net server.interfaces state tables",
    "server.monitoring": "flows server.interfaces state tables",
    "server.api.handlers": "flows server.auth server.interfaces state sticks tables",
    "server.api.grpc": "flows native net server.api.handlers server.auth server.interfaces state sticks tables",
    "server.api.rest": "flows net ratelimit server.api.handlers server.auth server.interfaces state sticks tables",
    "server.node": (
        "config flows native net raft server.api.grpc server.api.rest server.auth server.interfaces server.links "
        "server.monitoring server.peers state sticks storage tables"
    ),
    "server.daemon": (
        "config native net raft server.api.grpc server.api.rest server.auth server.interfaces server.links "
        "server.monitoring server.node server.peers state storage"
    ),
    # The client and the programs that use it
    "client": "flows native net ratelimit sticks tables",
    "agents": "client config flows net ratelimit sticks",
    "kubernetes": "client config",
    "tools.dev": "agents client config",
    "tools.netns": "agents",
    "tools.bench": "agents client flows net ratelimit tools.dev tools.netns",
    "testing": "client config tools.dev",
    "cli": (
        "agents client config flows kubernetes native net.ca ratelimit server.auth server.daemon server.node sticks "
        "tools.bench tools.dev tools.netns"
    ),
    "__main__": "cli",
}
"""Maps each layer to the layers that it may import in addition to COMMON. A module belongs to the layer with the
longest matching name."""

EXCEPTIONS = {
    ("rocinante.cli.snapshot", "rocinante.state"): "reads the state machine of a snapshot file",
    ("rocinante.server.peers", "rocinante.storage.types"): "peers transfer snapshot files through this interface",
}
"""Maps (importer, imported module or package) to the reason why the import is allowed."""

PURE = {"flows", "raft", "ratelimit", "state", "sticks", "tables"}
IMPURE_MODULES = {
    "asyncio", "concurrent", "datetime", "glob", "grpc", "io", "logging", "multiprocessing", "os", "pathlib", "plyvel",
    "queue", "secrets", "select", "selectors", "shutil", "signal", "socket", "ssl", "subprocess", "tempfile",
    "threading", "time", "uuid",
}  # fmt: skip
"""Modules that provide clocks, threads, sockets, files or unseeded randomness."""
PURE_EXCEPTIONS = {
    ("rocinante.flows.column_input", "socket"): "parses addresses; opens no socket",
    ("rocinante.state.kv.version_cache", "secrets"): "seeds a hash table; no replicated data depends on the seed",
    ("rocinante.state.machine", "threading"): "the lock that admits readers between entries; it affects no result",
    ("rocinante.tables.mmap_array", "secrets"): "seeds a hash table; no replicated data depends on the seed",
}

SIMULATED = {"server.daemon", "server.links", "server.node", "server.peers"}
"""Layers that must get clocks and randomness from `rocinante/runtime_env.py`, which the simulator replaces."""
SIMULATED_EXCEPTIONS = {
    "rocinante.server.daemon.discovery": "waits for DNS and queries other nodes before the node exists",
    "rocinante.server.daemon.main": "runs the real process",
    "rocinante.server.daemon.systemd": "uses systemd's clock",
    "rocinante.server.node.consensus.drain": "sleeps on the main thread while the node drains",
    "rocinante.server.peers.channel": "the simulator has its own channels",
}


def is_within(name: str, package: str) -> bool:
    return f"{name}.".startswith(f"{package}.")


def layer_of(name: str) -> str:
    """Returns the layer of a dotted name in `rocinante`, or its top-level package if `ALLOWED` has no row for it."""
    parts = name.split(".")[1:]
    prefixes = (".".join(parts[:length]) for length in range(len(parts), 0, -1))
    return next((prefix for prefix in prefixes if prefix in ALLOWED), ".".join(parts[:1]))


def sources_in(layers: set[str]) -> list[Source]:
    assert layers <= ALLOWED.keys()
    return [source for source in sources() if layer_of(source.module) in layers]


def internal_imports(source: Source) -> list[Import]:
    """Returns the imports from `rocinante`, without attributes of the root package such as `__version__`."""
    return [
        each
        for each in source.imports
        if is_within(each.module, "rocinante") and not (each.module == "rocinante" and each.name.startswith("__"))
    ]


def describe(source: Source, each: Import) -> str:
    return f"{source.relative}:{each.line}: {each.full}"


def exception_for(source: Source, each: Import) -> tuple[str, str] | None:
    for importer, imported in EXCEPTIONS:
        if is_within(source.module, importer) and is_within(each.full, imported):
            return importer, imported
    return None


def violations(source: Source) -> list[str]:
    layer = layer_of(source.module)
    if layer not in ALLOWED:
        return [f"{source.relative}: layer '{layer}' has no row in ALLOWED"]
    allowed = {layer, *ALLOWED[layer].split()} | (set() if layer in SELF_CONTAINED else COMMON)
    return [
        f"{describe(source, each)}: {layer} may not import {layer_of(each.full)}"
        for each in internal_imports(source)
        if layer_of(each.full) not in allowed and exception_for(source, each) is None
    ]


def test_imports_follow_layering() -> None:
    found = [line for source in sources() for line in violations(source)]
    assert not found, "\n".join(found)


def test_layer_table_names_only_existing_layers() -> None:
    named = {*ALLOWED, *" ".join(ALLOWED.values()).split()}
    assert named == {"pb", *(layer_of(source.module) for source in sources())}


def test_layering_exceptions_are_all_used() -> None:
    used = {exception_for(source, each) for source in sources() for each in internal_imports(source)}
    assert not EXCEPTIONS.keys() - used


def test_modules_have_no_runtime_import_cycle() -> None:
    """Imports inside functions count. Imports under `if TYPE_CHECKING:` do not."""
    modules = {source.module for source in sources()}
    graph = {
        source.module: {
            each.full if each.full in modules else each.module
            for each in internal_imports(source)
            if not each.typing_only
        }
        - {source.module}
        for source in sources()
    }
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        pytest.fail("import cycle: " + " -> ".join(reversed(error.args[1])))


def client_packages() -> set[str]:
    """Returns the top-level packages of the client distribution, from `PARTS` in packaging/client/setup.py."""
    tree = ast.parse((ROOT / "packaging" / "client" / "setup.py").read_text())
    (parts,) = [
        node.value for node in tree.body if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "PARTS"
    ]
    return set(ast.literal_eval(parts))


def test_client_distribution_imports_neither_state_nor_server() -> None:
    """Packages in the client distribution must not import a package that it omits. All top-level modules are included
    in it."""
    included = client_packages()
    omitted = {path.parent.name for path in PACKAGE.glob("*/__init__.py")} - included
    assert {"server", "state"} <= omitted
    found = [
        describe(source, each)
        for source in sources()
        if source.package in included
        for each in internal_imports(source)
        if any(is_within(each.full, f"rocinante.{package}") for package in omitted)
    ]
    assert not found, "\n".join(found)


def test_pure_layers_use_no_clock_thread_socket_or_file() -> None:
    found = [
        describe(source, each)
        for source in sources_in(PURE)
        for each in source.imports
        if (top := each.module.split(".")[0]) in IMPURE_MODULES
        and not each.typing_only
        and (source.module, top) not in PURE_EXCEPTIONS
    ]
    assert not found, "\n".join(found)


def test_pure_layers_use_only_injected_randomness() -> None:
    """The type `random.Random` is allowed. The module-level functions are not, because they share a global generator,
    and neither is `Random()`, which seeds itself."""
    found = [
        describe(source, each)
        for source in sources_in(PURE)
        for each in source.imports
        if each.module == "random" and each.name != "Random"
    ]
    found += [f"{source.relative}: Random() without a seed" for source in sources_in(PURE) if "Random()" in source.text]
    assert not found, "\n".join(found)


def test_simulated_layers_use_only_injected_clocks_and_randomness() -> None:
    found = {
        source.module: describe(source, each)
        for source in sources_in(SIMULATED)
        for each in source.imports
        if each.module in ("time", "random", "secrets") and each.name != "Random"
    }
    assert found.keys() == SIMULATED_EXCEPTIONS.keys(), "\n".join(found.values())


def test_third_party_imports_are_declared() -> None:
    """The package may import only its dependencies. Tests may also import those of the dependency groups."""
    found = undeclared(sources(), declared())
    assert not found, f"not in pyproject.toml's dependencies: {found}"
    found = undeclared(sources_of_tests(), declared("build", "dev", "fuzz"))
    assert not found, f"not in pyproject.toml's dependency groups build, dev and fuzz: {found}"


def test_declared_dependencies_are_imported() -> None:
    modules = {each.module.split(".")[0] for source in sources() for each in source.imports}
    modules |= {"google"}  # imported by the generated code
    provided = {canonicalize_name(name) for top in modules for name in providers().get(top, [])}
    unused = {name for name in declared() - provided if is_installed(name)}
    assert not unused, "these dependencies are never imported"


def declared(*groups: str) -> set[str]:
    """Returns the distributions in pyproject.toml's dependencies, its extras and the given dependency groups."""
    document = tomllib.loads((ROOT / "pyproject.toml").read_text())
    lines = [*document["project"]["dependencies"]]
    lines += [line for extra in document["project"]["optional-dependencies"].values() for line in extra]
    lines += [line for group in groups for line in document["dependency-groups"][group]]
    return {canonicalize_name(Requirement(line).name) for line in lines}


@cache
def providers() -> Mapping[str, list[str]]:
    """Maps each top-level module to the distributions that provide it."""
    return packages_distributions()


def undeclared(files: list[Source], names: set[str]) -> list[str]:
    found = []
    for source in files:
        for each in source.imports:
            top = each.module.split(".")[0]
            if top in sys.stdlib_module_names or top in {"rocinante", "tests"}:
                continue
            provided = {canonicalize_name(name) for name in providers().get(top, [])}
            # A dependency for another CPU architecture is not installed, so match it by its name.
            if not provided & names and canonicalize_name(top) not in names:
                found.append(f"{source.relative}:{each.line}: {top}")
    return found


def is_installed(name: str) -> bool:
    try:
        distribution(name)
    except PackageNotFoundError:
        return False
    return True
