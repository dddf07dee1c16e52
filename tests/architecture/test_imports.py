"""Enforces the layering of ARCHITECTURE.md, the purity of the core packages and the declared dependencies."""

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

from tests.architecture.source import PACKAGE, ROOT, ImportedName, SourceFile, package_sources, sources_of_tests

pytestmark = pytest.mark.slow

COMMON = {
    "backoff", "enums", "errors", "files", "formats", "gc_tuning", "identity", "limits", "log_queue", "net.resolver",
    "net.ca", "net.certificates", "net.secret", "net.tls", "net.tls_manager", "net.tokens", "pb", "error_fragments",
    "coded_text", "runtime_env", "compiled", "preload", "records", "version",
}  # fmt: skip
"""Layers that every layer may import, except those in SELF_CONTAINED."""

SELF_CONTAINED = {"flows", "raft", "stick_tables"}
"""Layers that may import only themselves and their row in ALLOWED."""

ALLOWED = {
    **dict.fromkeys(COMMON, ""),
    "formats": "flows stick_tables",
    # Packages that only group other layers
    "": "",
    "server": "",
    "server.api": "",
    "tools": "",
    # Libraries
    "backends": "flows tables",
    "config": "",
    "flows": "enums errors",
    "net": "",
    "raft": "",
    "ratelimit": "stick_tables",
    "state": "flows stick_tables tables",
    "stick_tables": "errors",
    "storage": "raft",
    "tables": "flows",
    # The server
    "server.interfaces": "state tables",
    "server.shared_digest": "server.interfaces state",
    "server.auth": "backends config flows state tables",
    "server.peers": "net raft server.interfaces",
    "server.datacenter_links": "config flows net server.interfaces server.shared_digest state tables",
    "server.monitoring": "backends flows server.interfaces state tables",
    "server.api.handlers": "backends flows server.auth server.interfaces state stick_tables tables",
    "server.api.grpc": "flows net server.api.handlers server.auth server.interfaces server.shared_digest "
    "state stick_tables tables",
    "server.api.rest": "flows net ratelimit server.api.handlers server.auth server.interfaces "
    "state stick_tables tables",
    "server.node": (
        "backends config flows net raft server.api.grpc server.api.rest server.auth server.interfaces "
        "server.datacenter_links "
        "server.monitoring server.peers state stick_tables storage tables"
    ),
    "server.daemon": (
        "config net raft server.api.grpc server.api.rest server.auth server.interfaces server.datacenter_links "
        "server.monitoring server.node server.peers state storage"
    ),
    # The client and the programs that use it
    "client": "backends flows net ratelimit stick_tables tables",
    "agents": "backends client config flows net ratelimit stick_tables tables",
    "agents.affinity": "agents backends client config flows net",
    "agents.gateway": "agents backends client flows",
    "kubernetes": "client config net",
    "tools.dev": "agents client config flows",
    "tools.netns": "agents config",
    "tools.bench": "agents client flows net ratelimit tools.dev tools.netns",
    "testing": "client config tools.dev",
    "cli": (
        "agents agents.affinity agents.gateway backends client config flows kubernetes net ratelimit "
        "server.auth server.daemon server.node stick_tables tools.bench tools.dev tools.netns"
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

PURE = {"backends", "flows", "raft", "ratelimit", "state", "stick_tables", "tables"}
IMPURE_MODULES = {
    "asyncio", "concurrent", "datetime", "glob", "grpc", "io", "logging", "multiprocessing", "os", "pathlib", "plyvel",
    "queue", "secrets", "select", "selectors", "shutil", "signal", "socket", "ssl", "subprocess", "tempfile",
    "threading", "time", "uuid",
}  # fmt: skip
"""Modules that provide clocks, threads, sockets, files or unseeded randomness."""
PURE_EXCEPTIONS = {
    ("rocinante.backends.pool", "logging"): "logs changes of health; it affects no result",
    ("rocinante.backends.settings", "pathlib"): "names the CA file; opens none",
    ("rocinante.flows.column_input", "socket"): "parses addresses; opens no socket",
    ("rocinante.flows.key", "socket"): "parses and formats addresses; opens no socket",
    ("rocinante.state.kv.version_cache", "secrets"): "seeds a hash table; no replicated data depends on the seed",
    ("rocinante.state.machine", "threading"): "the lock that admits readers between entries; it affects no result",
    ("rocinante.tables.mmap_array", "secrets"): "seeds a hash table; no replicated data depends on the seed",
}

SIMULATED = {"server.daemon", "server.datacenter_links", "server.node", "server.peers"}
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


def get_layer(name: str) -> str:
    """Returns the layer of a dotted name in `rocinante`, or its top-level package if `ALLOWED` has no row for it."""
    parts = name.split(".")[1:]
    prefixes = (".".join(parts[:length]) for length in range(len(parts), 0, -1))
    return next((prefix for prefix in prefixes if prefix in ALLOWED), ".".join(parts[:1]))


def sources_in_layers(layers: set[str]) -> list[SourceFile]:
    assert layers <= ALLOWED.keys()
    return [source for source in package_sources() if get_layer(source.module) in layers]


def internal_imports(source: SourceFile) -> list[ImportedName]:
    """Returns the imports from `rocinante`, without attributes of the root package such as `__version__`."""
    return [
        imported_name
        for imported_name in source.imports
        if is_within(imported_name.module, "rocinante")
        and not (imported_name.module == "rocinante" and imported_name.name.startswith("__"))
    ]


def format_import(source: SourceFile, imported_name: ImportedName) -> str:
    return f"{source.relative_path}:{imported_name.line}: {imported_name.qualified_name}"


def find_exception(source: SourceFile, imported_name: ImportedName) -> tuple[str, str] | None:
    for importer, imported in EXCEPTIONS:
        if is_within(source.module, importer) and is_within(imported_name.qualified_name, imported):
            return importer, imported
    return None


def find_violations(source: SourceFile) -> list[str]:
    layer = get_layer(source.module)
    if layer not in ALLOWED:
        return [f"{source.relative_path}: layer '{layer}' has no row in ALLOWED"]
    allowed = {layer, *ALLOWED[layer].split()} | (set() if layer in SELF_CONTAINED else COMMON)
    return [
        f"{format_import(source, imported_name)}: {layer} may not import {get_layer(imported_name.qualified_name)}"
        for imported_name in internal_imports(source)
        if get_layer(imported_name.qualified_name) not in allowed and find_exception(source, imported_name) is None
    ]


@pytest.mark.slow
def test_imports_follow_layering() -> None:
    problems = [line for source in package_sources() for line in find_violations(source)]
    assert not problems, "\n".join(problems)


def test_layer_table_names_only_existing_layers() -> None:
    listed = {*ALLOWED, *" ".join(ALLOWED.values()).split()}
    assert listed == {"pb", *(get_layer(source.module) for source in package_sources())}


def test_layering_exceptions_are_all_used() -> None:
    used = {
        find_exception(source, imported_name)
        for source in package_sources()
        for imported_name in internal_imports(source)
    }
    assert not EXCEPTIONS.keys() - used


def assert_no_import_cycle(sources: list[SourceFile], *, counts_typing: bool) -> None:
    modules = {source.module for source in package_sources()}
    graph = {
        source.module: {
            imported_name.qualified_name if imported_name.qualified_name in modules else imported_name.module
            for imported_name in internal_imports(source)
            if counts_typing or not imported_name.typing_only
        }
        - {source.module}
        for source in sources
    }
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        pytest.fail("import cycle: " + " -> ".join(reversed(error.args[1])))


def test_modules_have_no_runtime_import_cycle() -> None:
    """Lazy imports count. Imports under `if TYPE_CHECKING:` do not."""
    assert_no_import_cycle(package_sources(), counts_typing=False)


def test_gateway_modules_have_no_import_cycle_through_annotations() -> None:
    assert_no_import_cycle(sources_in_layers({"agents.gateway"}), counts_typing=True)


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
    problems = [
        format_import(source, imported_name)
        for source in package_sources()
        if source.package in included
        for imported_name in internal_imports(source)
        if any(is_within(imported_name.qualified_name, f"rocinante.{package}") for package in omitted)
    ]
    assert not problems, "\n".join(problems)


def test_pure_layers_import_no_io_modules() -> None:
    problems = [
        format_import(source, imported_name)
        for source in sources_in_layers(PURE)
        for imported_name in source.imports
        if (top := imported_name.module.split(".")[0]) in IMPURE_MODULES
        and not imported_name.typing_only
        and (source.module, top) not in PURE_EXCEPTIONS
    ]
    assert not problems, "\n".join(problems)


def test_pure_layers_use_only_injected_randomness() -> None:
    """The type `random.Random` is allowed. The module-level functions are not, because they share a global generator,
    and neither is `Random()`, which seeds itself."""
    problems = [
        format_import(source, imported_name)
        for source in sources_in_layers(PURE)
        for imported_name in source.imports
        if imported_name.module == "random" and imported_name.name != "Random"
    ]
    problems += [
        f"{source.relative_path}: Random() without a seed"
        for source in sources_in_layers(PURE)
        if "Random()" in source.text
    ]
    assert not problems, "\n".join(problems)


def test_simulated_layers_use_only_injected_clocks_and_randomness() -> None:
    problems = {
        source.module: format_import(source, imported_name)
        for source in sources_in_layers(SIMULATED)
        for imported_name in source.imports
        if imported_name.module in ("time", "random", "secrets") and imported_name.name != "Random"
    }
    assert problems.keys() == SIMULATED_EXCEPTIONS.keys(), "\n".join(problems.values())


@pytest.mark.slow
def test_third_party_imports_are_declared() -> None:
    """The package may import only its dependencies. Tests may also import those of the dependency groups."""
    problems = find_undeclared_imports(package_sources(), declared_dependencies())
    assert not problems, f"not in pyproject.toml's dependencies: {problems}"
    problems = find_undeclared_imports(sources_of_tests(), declared_dependencies("build", "dev", "docs", "mutate"))
    assert not problems, f"not in pyproject.toml's dependency groups build, dev, docs and mutate: {problems}"


def test_declared_dependencies_are_imported() -> None:
    modules = {imported_name.module.split(".")[0] for source in package_sources() for imported_name in source.imports}
    modules |= {"google"}  # imported by the generated code
    provided = {canonicalize_name(name) for top in modules for name in module_providers().get(top, [])}
    unused = {name for name in declared_dependencies() - provided if is_installed(name)}
    assert not unused, "these dependencies are never imported"


def declared_dependencies(*groups: str) -> set[str]:
    """Returns the distributions in pyproject.toml's dependencies, its extras and the given dependency groups."""
    document = tomllib.loads((ROOT / "pyproject.toml").read_text())
    lines = [*document["project"]["dependencies"]]
    lines += [line for extra in document["project"]["optional-dependencies"].values() for line in extra]
    lines += [line for group in groups for line in document["dependency-groups"][group]]
    return {canonicalize_name(Requirement(line).name) for line in lines}


@cache
def module_providers() -> Mapping[str, list[str]]:
    """Maps each top-level module to the distributions that provide it."""
    return packages_distributions()


def find_undeclared_imports(files: list[SourceFile], names: set[str]) -> list[str]:
    problems = []
    for source in files:
        for imported_name in source.imports:
            top = imported_name.module.split(".")[0]
            if top in sys.stdlib_module_names or top in {"rocinante", "tests"}:
                continue
            provided = {canonicalize_name(name) for name in module_providers().get(top, [])}
            # A dependency for another CPU architecture is not installed, so match it by its name.
            if not provided & names and canonicalize_name(top) not in names:
                problems.append(f"{source.relative_path}:{imported_name.line}: {top}")
    return problems


def is_installed(name: str) -> bool:
    try:
        distribution(name)
    except PackageNotFoundError:
        return False
    return True


def test_no_export_has_the_name_of_a_submodule() -> None:
    """Importing a submodule binds its name in the package, which replaces a lazy export of that name."""
    modules = {source.module for source in package_sources()}
    assert not [
        f"{source.module}.{imported.name}"
        for source in package_sources()
        for imported in source.imports
        if imported.module != source.module and f"{source.module}.{imported.name}" in modules
    ]
