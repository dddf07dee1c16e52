"""Assigns directories and ports to a local development cluster, or to several datacenters with one cluster and
directory each.

    cluster.yaml   an ordinary cluster configuration
    node1/ …       each node's data
    node1.log …    each node's log, opened in append mode
    lock           held by the running launcher
    dc1/ …         with several datacenters: the same files for each, except the lock

A node's identity is its address and port, and its data is tied to that identity. A directory that has data therefore
keeps its ports: they are read from its YAML, and a run with conflicting options is rejected.

Datacenters reach each other through the ports of `partition_proxy.py`. These ports are written to the YAML of the
datacenter that connects to them and stay fixed as long as its data exists. Their target nodes are resolved at every
start, so a single datacenter can be reset by deleting its directory."""

import fcntl
import os
import re
import shutil
import socket
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import yaml

from rocinante.config import StorageEngine, load_config
from rocinante.errors import EXIT_FAILED, EXIT_USAGE, ConfigError
from rocinante.identity import split_endpoint
from rocinante.tools.dev.partition_proxy import ForwardedPort
from rocinante.tools.dev.process import ChildProcess

ADDRESS: Final = "127.0.0.1"
GRPC_PORT: Final = 35_001
REST_PORT: Final = 8_001
_PORT_MAX: Final = 65_535
_DEFAULT_PORT_COUNT: Final = 3
_IDENTITY_FILE: Final = "identity.json"
"""File that identifies a data directory, regardless of the node's name."""
_CLUSTER_NAME: Final = "dev"
_DATACENTER_DIR_PATTERN: Final = re.compile(r"dc\d+")
_NODE_PATH_PATTERN: Final = re.compile(rf"({_CLUSTER_NAME}-)?node\d+([.-].*)?")
"""Matches node data directories (including those moved aside) and logs. The prefixed names are created by `rocinante
node` or by a restore."""


class DevError(Exception):
    """The development cluster cannot start. The message is a single line that includes the remedy."""

    def __init__(self, message: str, status: int = EXIT_FAILED) -> None:
        super().__init__(message)
        self.status = status


@dataclass(frozen=True, slots=True)
class NodeLayout:
    """The name, ports and file paths of one node of a local cluster."""

    number: int
    port: int
    rest_port: int
    directory: Path
    custom_name: str = ""
    """The node's name in the YAML, if it differs from the default."""
    datacenter: str = ""
    """The node's datacenter, or "" if there is only one."""

    @property
    def name(self) -> str:
        return self.custom_name or f"node{self.number}"

    @property
    def endpoint(self) -> str:
        return f"{ADDRESS}:{self.port}"

    @property
    def rest_endpoint(self) -> str:
        return f"{ADDRESS}:{self.rest_port}"

    @property
    def url(self) -> str:
        return f"http://{self.rest_endpoint}/"

    @property
    def data_dir(self) -> Path:
        return self.directory / self.name

    @property
    def log_path(self) -> Path:
        return self.directory / f"{self.name}.log"

    def create_process(self) -> ChildProcess:
        """Creates the node's child process without starting it."""
        command = [
            "-m",
            "rocinante.cli.main",
            "node",
            "--config",
            str(config_path(self.directory)),
            "--name",
            self.name,
        ]
        return ChildProcess(self.name, [*command, "--data-dir", str(self.data_dir)], self.log_path)


def config_path(directory: Path) -> Path:
    return directory / "cluster.yaml"


@contextmanager
def lock_directory(directory: Path) -> Iterator[None]:
    """Holds an exclusive lock on the directory. Raises `DevError` if the directory cannot be created or written, or if
    another launcher holds the lock."""
    try:
        directory.mkdir(parents=True, exist_ok=True)
        file = os.open(directory / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
    except OSError as error:
        raise DevError(f"--dir {directory}: {error.strerror}") from error
    try:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            holder_pid = os.read(file, 32).decode(errors="replace").strip()
            raise DevError(
                f"--dir {directory}: in use by another `rocinante dev` (pid {holder_pid}): quit it or use another --dir"
            ) from None
        os.ftruncate(file, 0)
        os.write(file, str(os.getpid()).encode())
        yield
    finally:
        os.close(file)


def wipe_directory(directory: Path) -> None:
    """Deletes the data, logs and YAML of earlier runs. Other files are left untouched."""
    for path in list(directory.iterdir()):
        if _DATACENTER_DIR_PATTERN.fullmatch(path.name) and config_path(path).is_file() and not path.is_symlink():
            wipe_directory(path)
            if not any(path.iterdir()):
                path.rmdir()
    for path in _list_node_paths(directory):
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        elif path.is_file() and ".log" in path.suffixes:
            path.unlink()
    for name in ("cluster.yaml", "sniffer.log", "sample.log"):
        (directory / name).unlink(missing_ok=True)


def _list_node_paths(directory: Path) -> list[Path]:
    return [
        path
        for path in directory.iterdir()
        if _NODE_PATH_PATTERN.fullmatch(path.name) or (path / _IDENTITY_FILE).is_file()
    ]


def uses_default_ports(layouts: Sequence[NodeLayout], others: Sequence[NodeLayout] = ()) -> bool:
    """Returns whether the `rocinante` CLI, using only its three default ports, would connect to this cluster and not to
    any node in `others`."""
    default_ports = range(GRPC_PORT, GRPC_PORT + _DEFAULT_PORT_COUNT)
    first_ports = [node_layout.port for node_layout in layouts[:_DEFAULT_PORT_COUNT]]
    return first_ports == list(default_ports[: len(first_ports)]) and not any(
        node_layout.port in default_ports for node_layout in others
    )


def find_skipped_ports(layouts: Sequence[NodeLayout], base_port: int | None) -> list[int]:
    """Returns the ports from `base_port` upward that were skipped for these nodes because they are in use."""
    used = {port for node_layout in layouts for port in (node_layout.port, node_layout.rest_port)}
    candidates = range(max(used) if base_port is None else base_port, max(used))
    return [port for port in candidates if port not in used and not is_port_free(port)]


def is_port_free(port: int) -> bool:
    """Returns whether no process listens on the port. Lingering connections are ignored because the probe sets
    SO_REUSEADDR, as servers do."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((ADDRESS, port))
            probe.listen(1)
        except OSError:
            return False
    return True


def next_free_port(first: int, taken: set[int]) -> int:
    """Returns the first free port at or above `first` that is not in `taken`, and adds it to `taken`."""
    for port in range(first, _PORT_MAX + 1):
        if port not in taken and is_port_free(port):
            taken.add(port)
            return port
    raise DevError(f"no free port at or above {first}")


def load_existing_nodes(directory: Path, datacenter: str = "", first: int = 1) -> list[NodeLayout]:
    """Returns the nodes of an earlier run if their data still exists, numbered from `first`."""
    path = config_path(directory)
    if not path.exists() or not any(child.is_dir() for child in _list_node_paths(directory)):
        return []
    try:
        config, _ = load_config(path)
    except ConfigError as error:
        raise DevError(f"{path}: {error.problems[0]}; fix it or use --fresh", EXIT_USAGE) from error
    return [
        NodeLayout(
            number,
            controller.port,
            controller.rest,
            directory,
            _custom_node_name_or_empty(number, controller.name),
            datacenter,
        )
        for number, controller in enumerate(config.controllers, first)
    ]


def _custom_node_name_or_empty(number: int, name: str) -> str:
    return "" if name == f"node{number}" else name


def check_existing_nodes(
    directory: Path, existing: list[NodeLayout], nodes: int, storage: StorageEngine, base_port: int | None
) -> None:
    """Raises `DevError` unless the existing nodes match the requested options and their ports are free."""
    engine = load_config(config_path(directory))[0].storage.engine
    mismatch = ""
    if len(existing) != nodes:
        mismatch = f"{len(existing)} nodes, not {nodes}"
    elif engine is not storage:
        mismatch = f"storage {engine}, not {storage}"
    elif base_port is not None and existing[0].port < base_port:
        mismatch = f"ports starting at {existing[0].port}, not {base_port}"
    if mismatch:
        raise DevError(
            f"{directory} contains data of a cluster with {mismatch}: use --fresh or another --dir", EXIT_USAGE
        )
    for node in existing:
        for port, protocol in ((node.port, "gRPC"), (node.rest_port, "REST")):
            if not is_port_free(port):
                raise DevError(
                    f"port {port} ({protocol} of {node.name}, whose data is in {node.data_dir}) is in use: "
                    "stop the process that uses it, or use --fresh or another --dir"
                )


def write_config(
    directory: Path,
    layouts: Sequence[NodeLayout],
    storage: StorageEngine = StorageEngine.LEVELDB,
    others: Mapping[str, Sequence[int]] | None = None,
    **options: Any,
) -> None:
    """Writes the cluster YAML. `others` maps each other datacenter to the ports that reach its nodes. `options` are
    additional sections."""
    linked = [
        {"name": name, "controllers": [{"address": ADDRESS, "port": port} for port in ports]}
        for name, ports in (others or {}).items()
    ]
    document = {
        "artifact": {
            "cleanupOnFailure": True,
            "cluster": {
                "name": _CLUSTER_NAME,
                **({"datacenter": layouts[0].datacenter} if layouts[0].datacenter else {}),
                "controllers": [
                    {
                        "name": node_layout.name,
                        "address": ADDRESS,
                        "port": node_layout.port,
                        "rest": node_layout.rest_port,
                    }
                    for node_layout in layouts
                ],
                "storage": {"engine": str(storage), "dataDir": str(directory.absolute())},
                **({"datacenters": linked} if linked else {}),
                **options,
            },
        }
    }
    try:
        directory.mkdir(exist_ok=True)
        config_path(directory).write_text(yaml.safe_dump(document, sort_keys=False))
    except OSError as error:
        raise DevError(f"{config_path(directory)}: {error.strerror}") from error


_ForwardedPorts = dict[str, list[int]]
"""Maps each other datacenter to the forwarded ports of its nodes."""


def plan_layout(
    directory: Path, datacenters: int, nodes: int, storage: StorageEngine, base_port: int | None
) -> tuple[list[NodeLayout], list[ForwardedPort]]:
    """Assigns ports and directories to the nodes of all datacenters and writes their YAML. Returns the nodes, numbered
    consecutively, and the forwarded ports between the datacenters.

    A single cluster has no datacenter name and uses `directory` itself. Raises `DevError` if the layout is not
    possible."""
    names = [f"dc{number}" for number in range(1, datacenters + 1)] if datacenters > 1 else [""]
    layouts: dict[str, list[NodeLayout]] = {}
    routes: dict[str, _ForwardedPorts] = {}
    for index, name in enumerate(names):
        if existing := load_existing_nodes(directory / name, name, 1 + index * nodes):
            check_existing_nodes(directory / name, existing, nodes, storage, base_port)
            layouts[name] = existing
            others = [other for other in names if other != name]
            routes[name] = _load_forwarded_ports(directory / name, others, nodes) if others else {}
    taken = {port for existing in layouts.values() for node in existing for port in (node.port, node.rest_port)}
    taken |= {port for others in routes.values() for ports in others.values() for port in ports}
    new_datacenters = {name: 1 + index * nodes for index, name in enumerate(names) if name not in layouts}
    first_ports = (GRPC_PORT, REST_PORT) if base_port is None else (base_port, base_port + datacenters * nodes)
    grpc_ports, rest_ports = (
        {name: [next_free_port(port, taken) for _ in range(nodes)] for name in new_datacenters} for port in first_ports
    )
    for name, number in new_datacenters.items():
        layouts[name] = [
            NodeLayout(
                number + index, grpc_ports[name][index], rest_ports[name][index], directory / name, datacenter=name
            )
            for index in range(nodes)
        ]
        routes[name] = {
            other: [next_free_port(first_ports[0], taken) for _ in range(nodes)] for other in names if other != name
        }
        write_config(directory / name, layouts[name], storage, routes[name])
    return [node_layout for name in names for node_layout in layouts[name]], [
        ForwardedPort(name, other, port, node_layout.port)
        for name in names
        for other, ports in routes[name].items()
        for port, node_layout in zip(ports, layouts[other], strict=True)
    ]


def _load_forwarded_ports(directory: Path, others: list[str], nodes: int) -> _ForwardedPorts:
    """Returns the forwarded ports from a datacenter's existing YAML. Raises `DevError` if its linked datacenters or
    node counts differ from the requested ones."""
    config, _ = load_config(config_path(directory))
    ports_by_datacenter = {
        datacenter.name: [split_endpoint(endpoint)[1] for endpoint in datacenter.endpoints]
        for datacenter in config.datacenters
    }
    if sorted(ports_by_datacenter) != sorted(others) or any(
        len(ports) != nodes for ports in ports_by_datacenter.values()
    ):
        raise DevError(
            f"{directory} contains data of a datacenter that is linked to {_format_names(ports_by_datacenter)}, "
            f"but the options require {_format_names(others)} with {nodes} nodes each: use --fresh or another --dir",
            EXIT_USAGE,
        )
    return ports_by_datacenter


def _format_names(names: dict[str, list[int]] | list[str]) -> str:
    return ", ".join(names) or "none"
