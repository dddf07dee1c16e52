"""Lays out a cluster on this machine, or several datacenters, each of which is a cluster with its own directory.

    cluster.yaml   as any cluster has it
    node1/ …       each node's data
    node1.log …    each node's log, appended to
    lock           held by the launcher that runs
    dc1/ …         the same, but for the lock, of each of several datacenters

A node's identity is its address and port, and its data belongs to that. So a directory with data keeps its ports: they
are read from its YAML, and a run with other options is refused.

Datacenters reach each other through the ports of `forwarder.py`. The ports are written into the YAML of the datacenter
that uses them and stay the same as long as its data; the nodes behind them are looked up at each start. So one
datacenter can begin anew beside the others: delete its directory.
"""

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
"""The file in each data directory, whatever its node is called."""
_CLUSTER: Final = "dev"
_OF_DATACENTERS: Final = re.compile(r"dc\d+")
_OF_NODES: Final = re.compile(rf"({_CLUSTER}-)?node\d+([.-].*)?")
"""Data, also directories that were moved aside, and logs. The longer names are of nodes that `rocinante node` or a
restore made."""


class DevError(Exception):
    """The cluster cannot start; the message is one line with the remedy."""

    def __init__(self, message: str, status: int = EXIT_FAILED) -> None:
        super().__init__(message)
        self.status = status


@dataclass(frozen=True, slots=True)
class NodePlace:
    number: int
    port: int
    rest: int
    directory: Path
    called: str = ""
    """The name in the YAML, if it was changed."""
    datacenter: str = ""
    """Empty if there is only one."""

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
        """The node's process, which is not started yet."""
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
    """Holds the directory's lock. Raises DevError when the directory cannot be made or written, or when another
    launcher has it."""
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
                f"--dir {directory}: another `rocinante dev` (pid {holder}) runs there: quit it or use another --dir"
            ) from None
        os.ftruncate(file, 0)
        os.write(file, str(os.getpid()).encode())
        yield
    finally:
        os.close(file)


def wipe(directory: Path) -> None:
    """Removes data, logs and YAML of earlier runs, and no other file."""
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
    """Whether the `rocinante` command finds this cluster without options, and none of the `others`. It asks the first
    three default ports."""
    asked = range(GRPC_PORT, GRPC_PORT + _ASKED)
    first = [place.port for place in places[:_ASKED]]
    return first == list(asked[: len(first)]) and not any(place.port in asked for place in others)


def passed_over(places: Sequence[NodePlace], base_port: int | None) -> list[int]:
    """The ports from `base_port` on that these nodes would have, were they free."""
    used = {port for place in places for port in (place.port, place.rest)}
    asked = range(max(used) if base_port is None else base_port, max(used))
    return [port for port in asked if port not in used and not is_free(port)]


def is_free(port: int) -> bool:
    """Whether no process listens on the port. Old connections do not matter (SO_REUSEADDR, as servers set it)."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((ADDRESS, port))
            probe.listen(1)
        except OSError:
            return False
    return True


def next_free(first: int, taken: set[int]) -> int:
    """The first free port from there on, which is then added to `taken`."""
    for port in range(first, _PORT_MAX + 1):
        if port not in taken and is_free(port):
            taken.add(port)
            return port
    raise DevError(f"no free port from {first} on")


def kept_nodes(directory: Path, datacenter: str = "", first: int = 1) -> list[NodePlace]:
    """The nodes of an earlier run that still have data, numbered from `first` on."""
    path = config_path(directory)
    if not path.exists() or not any(child.is_dir() for child in _of_nodes(directory)):
        return []
    try:
        config, _ = load_config(path)
    except ConfigError as error:
        raise DevError(f"{path}: {error.problems[0]}; mend it or use --fresh", EXIT_USAGE) from error
    return [
        NodePlace(number, controller.port, controller.rest, directory, _other_name(number, controller.name), datacenter)
        for number, controller in enumerate(config.controllers, first)
    ]


def _other_name(number: int, name: str) -> str:
    return "" if name == f"node{number}" else name


def check_kept(
    directory: Path, kept: list[NodePlace], nodes: int, storage: StorageEngine, base_port: int | None
) -> None:
    """Checks that the kept nodes fit the options, and can have their ports. Raises DevError."""
    engine = load_config(config_path(directory))[0].storage.engine
    differs = ""
    if len(kept) != nodes:
        differs = f"{len(kept)} nodes, not {nodes}"
    elif engine is not storage:
        differs = f"storage {engine}, not {storage}"
    elif base_port is not None and kept[0].port < base_port:
        differs = f"ports from {kept[0].port} on, not from {base_port}"
    if differs:
        raise DevError(f"{directory} has data of a cluster with {differs}: use --fresh or another --dir", EXIT_USAGE)
    for node in kept:
        for port, what in ((node.port, "gRPC"), (node.rest, "REST")):
            if not is_free(port):
                raise DevError(
                    f"port {port} ({what} of {node.name}, whose data is in {node.data}) is taken: "
                    "end what uses it, or use --fresh or another --dir"
                )


def write_config(
    directory: Path,
    places: Sequence[NodePlace],
    storage: StorageEngine = StorageEngine.LEVELDB,
    others: Mapping[str, Sequence[int]] | None = None,
    **options: Any,
) -> None:
    """Writes the cluster YAML. `others`: the other datacenters, and the ports that lead to their nodes. `options`:
    further sections."""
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
"""The forwarded ports of each other datacenter's nodes."""


def lay_out(
    directory: Path, datacenters: int, nodes: int, storage: StorageEngine, base_port: int | None
) -> tuple[list[NodePlace], list[Route]]:
    """The nodes of all datacenters, numbered throughout, and the forwarded ports between them. Writes their YAML. A
    single cluster has no name, and lies in `directory` itself. Raises DevError."""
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
    """The forwarded ports in the YAML beside the data. Raises DevError where it has other datacenters or nodes than
    these."""
    config, _ = load_config(config_path(home))
    found = {each.name: [int(place.rpartition(":")[2]) for place in each.endpoints] for each in config.datacenters}
    if sorted(found) != sorted(others) or any(len(ports) != nodes for ports in found.values()):
        raise DevError(
            f"{home} has data of a datacenter that is linked to {_listed(found)}, not to {nodes} nodes each of "
            f"{_listed(others)}: use --fresh or another --dir",
            EXIT_USAGE,
        )
    return found


def _listed(names: dict[str, list[int]] | list[str]) -> str:
    return ", ".join(names) or "none"
