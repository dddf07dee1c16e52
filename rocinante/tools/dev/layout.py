"""Assigns directories and ports to a local development cluster, or to several datacenters with one cluster and
directory each.

    cluster.yaml   an ordinary cluster configuration
    node1/ …       each node's data
    node1.log …    each node's log, opened in append mode
    lock           held by the running launcher
    dc1/ …         with several datacenters: the same files for each, except the lock

A node's identity is its address and port, and its data is tied to that identity. A directory that has data therefore
keeps its ports: they are read from its YAML, and a run with conflicting options is rejected.

Datacenters reach each other through the ports of `forwarder.py`. These ports are written to the YAML of the datacenter
that connects to them and stay fixed as long as its data exists. Their target nodes are resolved at every start, so a
single datacenter can be reset by deleting its directory."""

from __future__ import annotations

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
from rocinante.tools.dev.forwarder import Route
from rocinante.tools.dev.process import Child

ADDRESS: Final = "127.0.0.1"
GRPC_PORT: Final = 35_001
REST_PORT: Final = 8_001
_PORT_MAX: Final = 65_535
_ASKED: Final = 3
_DATA: Final = "identity.json"
"""File that identifies a data directory, regardless of the node's name."""
_CLUSTER: Final = "dev"
_OF_DATACENTERS: Final = re.compile(r"dc\d+")
_OF_NODES: Final = re.compile(rf"({_CLUSTER}-)?node\d+([.-].*)?")
"""Matches node data directories (including those moved aside) and logs. The prefixed names are created by `rocinante
node` or by a restore."""


class DevError(Exception):
    """The development cluster cannot start. The message is a single line that includes the remedy."""

    def __init__(self, message: str, status: int = EXIT_FAILED) -> None:
        super().__init__(message)
        self.status = status


@dataclass(frozen=True, slots=True)
class NodePlace:
    """The name, ports and file paths of one node of a local cluster."""
    number: int
    port: int
    rest: int
    directory: Path
    called: str = ""
    """The node's name in the YAML, if it differs from the default."""
    datacenter: str = ""
    """The node's datacenter, or "" if there is only one."""

    @property
    def name(self) -> str:
        return self.called or f"node{self.number}"

    @property
    def endpoint(self) -> str:
        return f"{ADDRESS}:{self.port}"

    @property
    def rest_endpoint(self) -> str:
        return f"{ADDRESS}:{self.rest}"

    @property
    def url(self) -> str:
        return f"http://{self.rest_endpoint}/"

    @property
    def data(self) -> Path:
        return self.directory / self.name

    @property
    def log(self) -> Path:
        return self.directory / f"{self.name}.log"

    def child(self) -> Child:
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
        return Child(self.name, [*command, "--data-dir", str(self.data)], self.log)


def config_path(directory: Path) -> Path:
    return directory / "cluster.yaml"


@contextmanager
def locked(directory: Path) -> Iterator[None]:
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
            holder = os.read(file, 32).decode(errors="replace").strip()
            raise DevError(
                f"--dir {directory}: in use by another `rocinante dev` (pid {holder}): quit it or use another --dir"
            ) from None
        os.ftruncate(file, 0)
        os.write(file, str(os.getpid()).encode())
        yield
    finally:
        os.close(file)


def wipe(directory: Path) -> None:
    """Deletes the data, logs and YAML of earlier runs. Other files are left untouched."""
    for path in list(directory.iterdir()):
        if _OF_DATACENTERS.fullmatch(path.name) and config_path(path).is_file() and not path.is_symlink():
            wipe(path)
            if not any(path.iterdir()):
                path.rmdir()
    for path in _of_nodes(directory):
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        elif path.is_file() and ".log" in path.suffixes:
            path.unlink()
    for name in ("cluster.yaml", "sniffer.log"):
        (directory / name).unlink(missing_ok=True)


def _of_nodes(directory: Path) -> list[Path]:
    return [path for path in directory.iterdir() if _OF_NODES.fullmatch(path.name) or (path / _DATA).is_file()]


def is_usual(places: Sequence[NodePlace], others: Sequence[NodePlace] = ()) -> bool:
    """Returns whether the `rocinante` command, which tries the first three default ports, reaches this cluster and none
    of the nodes in `others` without options."""
    asked = range(GRPC_PORT, GRPC_PORT + _ASKED)
    first = [place.port for place in places[:_ASKED]]
    return first == list(asked[: len(first)]) and not any(place.port in asked for place in others)


def passed_over(places: Sequence[NodePlace], base_port: int | None) -> list[int]:
    """Returns the ports from `base_port` upward that were skipped for these nodes because they are in use."""
    used = {port for place in places for port in (place.port, place.rest)}
    asked = range(max(used) if base_port is None else base_port, max(used))
    return [port for port in asked if port not in used and not is_free(port)]


def is_free(port: int) -> bool:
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


def next_free(first: int, taken: set[int]) -> int:
    """Returns the first free port at or above `first` that is not in `taken`, and adds it to `taken`."""
    for port in range(first, _PORT_MAX + 1):
        if port not in taken and is_free(port):
            taken.add(port)
            return port
    raise DevError(f"no free port at or above {first}")


def kept_nodes(directory: Path, datacenter: str = "", first: int = 1) -> list[NodePlace]:
    """Returns the nodes of an earlier run if their data still exists, numbered from `first`."""
    path = config_path(directory)
    if not path.exists() or not any(child.is_dir() for child in _of_nodes(directory)):
        return []
    try:
        config, _ = load_config(path)
    except ConfigError as error:
        raise DevError(f"{path}: {error.problems[0]}; fix it or use --fresh", EXIT_USAGE) from error
    return [
        NodePlace(number, controller.port, controller.rest, directory, _other_name(number, controller.name), datacenter)
        for number, controller in enumerate(config.controllers, first)
    ]


def _other_name(number: int, name: str) -> str:
    return "" if name == f"node{number}" else name


def check_kept(
    directory: Path, kept: list[NodePlace], nodes: int, storage: StorageEngine, base_port: int | None
) -> None:
    """Raises `DevError` unless the existing nodes match the requested options and their ports are free."""
    engine = load_config(config_path(directory))[0].storage.engine
    differs = ""
    if len(kept) != nodes:
        differs = f"{len(kept)} nodes, not {nodes}"
    elif engine is not storage:
        differs = f"storage {engine}, not {storage}"
    elif base_port is not None and kept[0].port < base_port:
        differs = f"ports starting at {kept[0].port}, not {base_port}"
    if differs:
        raise DevError(f"{directory} contains data of a cluster with {differs}: use --fresh or another --dir", EXIT_USAGE)
    for node in kept:
        for port, what in ((node.port, "gRPC"), (node.rest, "REST")):
            if not is_free(port):
                raise DevError(
                    f"port {port} ({what} of {node.name}, whose data is in {node.data}) is in use: stop the process that uses it, or use --fresh or another --dir"
                )


def write_config(
    directory: Path,
    places: Sequence[NodePlace],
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
                "name": _CLUSTER,
                **({"datacenter": places[0].datacenter} if places[0].datacenter else {}),
                "controllers": [
                    {"name": place.name, "address": ADDRESS, "port": place.port, "rest": place.rest} for place in places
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


_Ports = dict[str, list[int]]
"""Maps each other datacenter to the forwarded ports of its nodes."""


def lay_out(
    directory: Path, datacenters: int, nodes: int, storage: StorageEngine, base_port: int | None
) -> tuple[list[NodePlace], list[Route]]:
    """Assigns ports and directories to the nodes of all datacenters and writes their YAML. Returns the nodes, numbered
    consecutively, and the forwarded ports between the datacenters.

    A single cluster has no datacenter name and uses `directory` itself. Raises `DevError` if the layout is not
    possible."""
    names = [f"dc{number}" for number in range(1, datacenters + 1)] if datacenters > 1 else [""]
    places: dict[str, list[NodePlace]] = {}
    routes: dict[str, _Ports] = {}
    for at, name in enumerate(names):
        if kept := kept_nodes(directory / name, name, 1 + at * nodes):
            check_kept(directory / name, kept, nodes, storage, base_port)
            places[name] = kept
            others = [other for other in names if other != name]
            routes[name] = _kept_routes(directory / name, others, nodes) if others else {}
    taken = {port for kept in places.values() for node in kept for port in (node.port, node.rest)}
    taken |= {port for others in routes.values() for ports in others.values() for port in ports}
    new = {name: 1 + at * nodes for at, name in enumerate(names) if name not in places}
    first = (GRPC_PORT, REST_PORT) if base_port is None else (base_port, base_port + datacenters * nodes)
    grpc, rest = ({name: [next_free(port, taken) for _ in range(nodes)] for name in new} for port in first)
    for name, number in new.items():
        places[name] = [
            NodePlace(number + at, grpc[name][at], rest[name][at], directory / name, datacenter=name)
            for at in range(nodes)
        ]
        routes[name] = {other: [next_free(first[0], taken) for _ in range(nodes)] for other in names if other != name}
        write_config(directory / name, places[name], storage, routes[name])
    return [place for name in names for place in places[name]], [
        Route(name, other, port, place.port)
        for name in names
        for other, ports in routes[name].items()
        for port, place in zip(ports, places[other], strict=True)
    ]


def _kept_routes(home: Path, others: list[str], nodes: int) -> _Ports:
    """Returns the forwarded ports from a datacenter's existing YAML. Raises `DevError` if its linked datacenters or
    node counts differ from the requested ones."""
    config, _ = load_config(config_path(home))
    found = {each.name: [int(place.rpartition(":")[2]) for place in each.endpoints] for each in config.datacenters}
    if sorted(found) != sorted(others) or any(len(ports) != nodes for ports in found.values()):
        raise DevError(
            f"{home} contains data of a datacenter that is linked to {_listed(found)}, but the options require {_listed(others)} with {nodes} nodes each: use --fresh or another --dir",
            EXIT_USAGE,
        )
    return found


def _listed(names: dict[str, list[int]] | list[str]) -> str:
    return ", ".join(names) or "none"
