"""Publishes the last plan of each service with an issued cookie as files, which a proxy reads without the agent.

`DIRECTORY/SERVICE` has these *keys*, each of which leads to a backend:

    TAG            the backend that a cookie with this tag names, or its replacement if its sessions must move
    new-DIGIT      a backend for new users, for each hexadecimal digit
    not-ADDRESS    the one to try if that backend refuses the connection

A key is a link to a file with the name and the content `KEY@ADDRESS@MARKER`. That suits all three proxies: nginx can
only resolve a link, Caddy can only match a name, and Envoy can only read a file."""

from __future__ import annotations

import logging
import shutil
import tempfile
from bisect import bisect_right
from collections.abc import Mapping
from contextlib import suppress
from itertools import accumulate
from pathlib import Path
from typing import Final

from rocinante.agents.affinity.cookies import format_marker, get_backend_tag
from rocinante.backends.policy import find_ending, list_candidates
from rocinante.backends.pool import BackendPool
from rocinante.errors import Unavailable
from rocinante.flows import Backend

log = logging.getLogger(__name__)

_DIGITS: Final = 16

Routes = Mapping[str, Backend]


def plan_routes(pool: BackendPool, now_s: float) -> Routes:
    """Returns the backend of each key. It is the same on all hosts that have the same pool."""
    targets = []
    with suppress(Unavailable):
        targets = sorted(list_candidates(pool), key=lambda record: record.address)
    addresses = [record.address for record in targets]
    ending = find_ending(pool, now_s).all
    sums = list(accumulate(record.weight for record in targets))
    routes = {
        f"new-{digit:x}": targets[bisect_right(sums, sums[-1] * (digit + 0.5) / _DIGITS)].backend
        for digit in range(_DIGITS if targets else 0)
    }
    for backend, record in pool.records.items():
        tag = get_backend_tag(format_marker(pool.config.name, backend))
        if targets:
            successor = targets[bisect_right(addresses, record.address) % len(targets)]
            routes[tag] = routes[f"not-{record.address}"] = successor.backend
        if backend not in ending:
            routes[tag] = backend
    return routes


class RouteDirectory:
    """`DIRECTORY/SERVICE` is a link to a hidden directory, so that all keys change together."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.written: Mapping[str, Routes] | None = None
        self.problem = ""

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
