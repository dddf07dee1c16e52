"""Publishes the last plan of each service that has a fallback as files, which a proxy reads without the agent.

`DIRECTORY/SERVICE` has these *keys*, each of which leads to a backend:

    TAG            the backend that a cookie with this tag names, or its replacement if its sessions must move
    new-DIGIT      a backend for new users, for each hexadecimal digit
    not-ADDRESS    the one to try if that backend refuses the connection
    keep-TAG       exists for a backend of other hosts. If it is unreachable from here, its users keep their cookie

A key is a link to a file with the name and the content `KEY@ADDRESS@MARKER`. That suits all three proxies: nginx can
only resolve a link, Caddy can only match a name, and Envoy can only read a file.

The tags cover the backends of all hosts, and those that this host has removed. A proxy therefore takes any other tag in
its own file for a newer backend. A tag that neither has gets a backend for new users, and keeps its cookie."""

import logging
import math
import shutil
import tempfile
from bisect import bisect_right
from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import accumulate
from pathlib import Path
from typing import Final

from rocinante.agents.affinity.cookies import format_marker, get_backend_tag
from rocinante.backends.constants import BACKENDS_MAX
from rocinante.backends.policy import find_ending, list_candidates
from rocinante.backends.pool import BackendPool
from rocinante.backends.records import parse_backend_address
from rocinante.errors import InvalidArgument, Unavailable
from rocinante.flows import Backend
from rocinante.formats.backends import ServiceStatus

log = logging.getLogger(__name__)

LISTED_INTERVAL_S: Final = 5.0
"""Shortest interval at which an agent requests the backends that other hosts list."""
_FLEET_REQUESTS_PER_S: Final = 10
_DIGITS: Final = 16

Routes = Mapping[str, Backend]


class KnownBackends:
    """The backends of a service that its pool may lack, although cookies name them."""

    def __init__(self, published: Routes, service: str) -> None:
        """`published` has the routes of the previous process."""
        backends = [parse_backend_address(key.removeprefix("not-")) for key in published if key.startswith("not-")]
        self.listed = {item for item in backends if published.get(_get_tag(service, item)) == item}
        """Those that any host lists."""
        self._own = dict.fromkeys(backends)
        """Those that this host has listed, the most recent last."""
        self.due_s = -math.inf
        """The time at which `listed` should be updated."""

    def record_status(self, status: ServiceStatus, now_s: float, service_count: int) -> None:
        """Applies the cluster's list. The interval grows with the fleet, which bounds the load of the nodes."""
        self.listed = {parse_backend_address(item.address) for item in status.backends if item.datacenters}
        self.due_s = now_s + max(LISTED_INTERVAL_S, status.balancers * service_count / _FLEET_REQUESTS_PER_S)

    def list_removed(self, pool: BackendPool) -> list[Backend]:
        """Notes the pool's own backends, and returns the earlier ones that no host lists any more."""
        for record in pool.list_own():
            self._own.pop(record.backend, None)
            self._own[record.backend] = None
        self._own = dict.fromkeys(list(self._own)[-2 * BACKENDS_MAX :])
        return [backend for backend in self._own if backend not in pool and backend not in self.listed]


def _get_tag(service: str, backend: Backend) -> str:
    return get_backend_tag(format_marker(service, backend))


def plan_routes(pool: BackendPool, now_s: float, known: KnownBackends) -> Routes:
    """Returns the backend of each key."""
    weights = {}
    with suppress(Unavailable):
        weights = {record.backend: record.weight for record in list_candidates(pool)}
    ending = find_ending(pool, now_s).all
    usable = {*pool.records, *filter(pool.config.allows_guest, known.listed)}
    named = {*usable, *known.listed, *known.list_removed(pool)}
    foreign = filter(pool.is_foreign, {*pool.records, *known.listed})
    named -= {backend for backend in ending if pool.may_serve_elsewhere(backend)}  # an unknown cookie is kept
    routes = plan_choices(weights, named)
    for backend in named:
        if route := backend if backend in usable and backend not in ending else routes.get(f"not-{backend}"):
            routes[_get_tag(pool.config.name, backend)] = route
    return routes | {f"keep-{_get_tag(pool.config.name, backend)}": backend for backend in foreign}


def plan_choices(weights: Mapping[Backend, int], backends: Iterable[Backend]) -> dict[str, Backend]:
    """Returns the keys for new users, and the successors of `backends`. Both lead to the targets in `weights`."""
    if not (targets := sorted(weights, key=str)):
        return {}
    sums = list(accumulate(weights[target] for target in targets))
    return {
        f"new-{digit:x}": targets[bisect_right(sums, sums[-1] * (digit + 0.5) / _DIGITS)] for digit in range(_DIGITS)
    } | {f"not-{item}": targets[bisect_right(targets, str(item), key=str) % len(targets)] for item in backends}


class RouteDirectory:
    """`DIRECTORY/SERVICE` is a link to a hidden directory, so that all keys change together."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.written: Mapping[str, Routes] | None = None
        self.problem = ""

    def read(self, service: str) -> Routes:
        """Returns the routes of a service, or none if the directory cannot be read. Blocks."""
        with suppress(OSError, ValueError, InvalidArgument):
            names = (file.name.split("@") for file in (self._path / service).glob("*@*"))
            return {key: parse_backend_address(address) for key, address, _ in names}
        return {}

    def write(self, services: Mapping[str, Routes]) -> None:
        """Replaces the routes of all services. Blocks."""
        try:
            if not self._path.exists():
                self._path.mkdir(parents=True)
                self._path.chmod(0o755)
            for name, routes in services.items():
                if routes != (self.written or {}).get(name):
                    self._write_service(name, routes)
            self._remove_unused(services)
        except OSError as error:
            if not self.problem:
                log.warning("cannot write the routes for the fallback to %s: %s", self._path, error)
            self.problem = f"cannot write to --routes-dir {self._path}: {error.strerror}"
            self.written = None
        else:
            self.written, self.problem = services, ""

    def _write_service(self, name: str, routes: Routes) -> None:
        directory = Path(tempfile.mkdtemp(prefix=".routes-", dir=self._path))
        try:
            directory.chmod(0o755)
            for key, backend in routes.items():
                file = directory / f"{key}@{backend}@{format_marker(name, backend)}"
                file.write_text(file.name)
                file.chmod(0o644)
                (directory / key).symlink_to(file.name)
            (directory / ".link").symlink_to(directory.name)
            (directory / ".link").replace(self._path / name)
        except OSError:
            shutil.rmtree(directory, ignore_errors=True)
            raise

    def _remove_unused(self, services: Mapping[str, Routes]) -> None:
        links = {link: link.readlink().name for link in self._path.iterdir() if link.is_symlink()}
        used = {target for link, target in links.items() if link.name in services}
        for link, target in links.items():
            if target.startswith(".routes-") and target not in used:
                link.unlink()
        for directory in self._path.glob(".routes-*"):
            if directory.name not in used:
                shutil.rmtree(directory)
