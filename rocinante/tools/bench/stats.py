"""The figures of a benchmark: exact percentiles of latencies, the nodes' own metrics before and after, and the report
that a command prints.

Percentiles are by nearest rank over all values. A node's figures come from its `/metrics`. A metric that it does not
have (on a platform without /proc) is missing, not zero.
"""

from __future__ import annotations

import os
import platform
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from http.client import HTTPException
from operator import itemgetter
from typing import Any, Final, Self
from urllib.error import HTTPError
from urllib.request import HTTPSHandler, ProxyHandler, build_opener

import numpy as np
from numpy.typing import NDArray
from prometheus_client.parser import text_string_to_metric_families

from rocinante.client import Client
from rocinante.errors import HTTP_STATUS, Code, PermissionDenied, Unavailable
from rocinante.identity import endpoint
from rocinante.net.tls import client_context, own_files
from rocinante.net.tokens import bearer, own_token

QUANTILES: Final = {"p50_ms": 0.5, "p90_ms": 0.9, "p99_ms": 0.99, "p99_9_ms": 0.999, "max_ms": 1.0}
_REST_TIMEOUT_S: Final = 10.0
_COUNTERS: Final = {
    "process_cpu_seconds_total": "cpu_s",
    "rocinante_process_written_bytes_total": "disk_bytes",
    "rocinante_storage_entry_bytes_total": "log_bytes",
    "rocinante_peer_sent_bytes_total": "sent_bytes",
    "rocinante_raft_elections_total": "elections",
    "rocinante_storage_snapshots_taken_total": "snapshots",
}
"""The figure for each metric; those of several peers are added up."""
_GAUGES: Final = {"process_resident_memory_bytes": "memory_bytes", "rocinante_flow_records": "flows"}
_PER_MILLION: Final = ("cpu_s", "disk_bytes", "log_bytes", "sent_bytes")


Latency = dict[str, float]
"""Percentiles and the mean of latencies or delays, in ms, by their names in JSON."""


def latency_of(seconds: Sequence[float] | NDArray[np.float64]) -> Latency:
    """All are 0 without values."""
    values = np.asarray(seconds if len(seconds) else [0.0], np.float64)
    found = dict(zip(QUANTILES, np.quantile(values, [*QUANTILES.values()], method="inverted_cdf"), strict=True))
    return {name: round(1000 * float(value), 3) for name, value in {**found, "mean_ms": values.mean()}.items()}


def longest_gap_s(times_s: Iterable[float], begin_s: float, end_s: float) -> float:
    """The longest interval without an event that begins in [begin, end). If it lasts beyond the end it counts
    completely, up to the last of `times_s`, or to the end if there is none."""
    after = sorted(time for time in times_s if time > begin_s)
    edges = np.array([begin_s, *after]) if after and after[-1] >= end_s else np.array([begin_s, *after, end_s])
    return float(np.diff(edges)[edges[:-1] < end_s].max())


@dataclass(slots=True)
class NodeFigures:
    """One node's figures at one moment, or the difference between two."""

    name: str
    values: dict[str, float] = field(default_factory=dict)
    at_s: float = 0.0
    """`time.monotonic()` of the answer."""
    since_s: float = 0.0
    """Counters count from here on; 0: since the node's start."""

    def since(self, before: NodeFigures) -> NodeFigures:
        counters = set(_COUNTERS.values())
        values = {
            name: value - before.values[name] if name in counters else value
            for name, value in self.values.items()
            if name not in counters or name in before.values
        }
        return NodeFigures(self.name, values, self.at_s, before.at_s)

    @property
    def cpu_share(self) -> float:
        """How much of a processor the node used."""
        return self.values.get("cpu_s", 0.0) / (self.at_s - self.since_s)

    def per_million(self, records: int) -> dict[str, float]:
        """This node's cost for a million records."""
        if not records:
            return {}
        return {name: round(1e6 * self.values[name] / records, 3) for name in _PER_MILLION if name in self.values}


class Rest:
    """Reads from the REST interfaces of nodes, with the access token and the TLS files of the environment."""

    def __init__(self) -> None:
        files = own_files()
        self._scheme = "https" if files else "http"
        by_tls = [HTTPSHandler(context=client_context(files))] if files else []
        self._opener = build_opener(ProxyHandler({}), *by_tls)
        self._opener.addheaders = [*bearer(own_token(None)).items()]

    def get(self, endpoint: str, path: str, *, plain: bool = False) -> str | None:
        """None: nobody answers at IP:PORT, or with an error. `plain`: never by TLS. Raises PermissionDenied."""
        url = f"{'http' if plain else self._scheme}://{endpoint}{path}"
        try:
            with self._opener.open(url, timeout=_REST_TIMEOUT_S) as answer:
                text: str = answer.read().decode()
                return text
        except HTTPError as error:
            error.close()
            if error.code == HTTP_STATUS[Code.PERMISSION_DENIED]:
                raise PermissionDenied(
                    "the nodes' figures are read, too: the token needs the right `metrics`"
                ) from None
        except (OSError, HTTPException):
            pass
        return None


class Nodes:
    """Reads the figures of all members of a cluster."""

    def __init__(self, client: Client) -> None:
        self._client, self._rest = client, Rest()

    def figures(self) -> dict[str, NodeFigures]:
        """The figures by node name, without nodes that do not answer. Raises Unavailable when none does."""
        found: dict[str, NodeFigures] = {}
        for member in self._client.cluster.members().members:
            if (figures := self.of(member.name, endpoint(member.address, member.rest))) is not None:
                found[member.name] = figures
        if not found:
            raise Unavailable("no node's REST interface answers: its metrics are needed")
        return found

    def of(self, name: str, rest: str) -> NodeFigures | None:
        """The figures of the node whose REST interface is at IP:PORT. Raises PermissionDenied."""
        asked_s, text = time.monotonic(), self._rest.get(rest, "/metrics")
        return None if text is None else NodeFigures(name, _parse(text), (asked_s + time.monotonic()) / 2)


def _parse(text: str) -> dict[str, float]:
    values: dict[str, float] = {}
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            name = _COUNTERS.get(sample.name) or _GAUGES.get(sample.name)
            if name is not None:
                values[name] = values.get(name, 0.0) + sample.value
    return values


def differences(before: Mapping[str, NodeFigures], after: Mapping[str, NodeFigures]) -> list[NodeFigures]:
    """The differences for nodes that answered both times."""
    return [figures.since(before[name]) for name, figures in after.items() if name in before]


@dataclass(frozen=True, slots=True)
class Stretch:
    """The measured interval: the time between two readings of the nodes' figures."""

    began_s: float
    ended_s: float
    nodes: list[NodeFigures]
    """The differences between the readings."""

    @property
    def seconds(self) -> float:
        return self.ended_s - self.began_s

    def has(self, times_s: Sequence[float] | NDArray[np.float64]) -> NDArray[np.bool_]:
        """Which of these times are in the interval."""
        times = np.asarray(times_s, np.float64)
        inside: NDArray[np.bool_] = (times >= self.began_s) & (times < self.ended_s)
        return inside

    def shares(self) -> list[dict[str, Any]]:
        """How much of a processor each node used, for JSON."""
        return [
            {"name": node.name, "cpu_share": round(node.cpu_share, 3)} for node in self.nodes if "cpu_s" in node.values
        ]

    def costs(self, records: Callable[[float, float], int]) -> list[dict[str, Any]]:
        """The cost of a million records and the present state for each node, for JSON. `records` returns the number of
        records between two times, because the nodes are not all read at the same moment."""
        return [
            {
                "name": node.name,
                "per_million": node.per_million(records(node.since_s, node.at_s)),
                **{name: int(node.values[name]) for name in _GAUGES.values() if name in node.values},
                **{name: int(node.values.get(name, 0)) for name in ("elections", "snapshots")},
            }
            for node in self.nodes
        ]


def machine() -> dict[str, Any]:
    """Members of a benchmark's JSON. The path tells a distribution's interpreter from others: one that was compiled
    without optimisation is a tenth to a fifth slower."""
    python = f"{platform.python_implementation()} {platform.python_version()}, {os.path.realpath(sys.executable)}"
    return {"python": python, "processors": os.cpu_count(), "load_average": round(os.getloadavg()[0], 2)}


Columns = Mapping[str, str | Callable[[Any], str]]
"""Title → how a cell is made of a row: by a format (`{seconds:.2f}`), or by a function."""


@dataclass(frozen=True, slots=True)
class Report:
    """What a benchmark has found."""

    figures: dict[str, Any]
    """The members of its JSON document, after those that all benchmarks have."""
    columns: Columns
    """The table for people …"""
    found: Sequence[Mapping[str, Any]]
    """… and its rows."""
    words: Sequence[str] = ()
    """Columns of text, which are aligned to the left."""
    spare: Sequence[str] = ()
    """Columns that a narrow terminal leaves out, the first one first."""
    notes: Sequence[str] = ()
    """Lines after the table."""
    failed: str = ""
    """Why the exit status is 1; empty: it is not."""

    @classmethod
    def of(cls, figures: dict[str, Any], lines: Mapping[str, str], failed: str = "") -> Self:
        """A report with a line for each measure."""
        return cls._lines(figures, [{"measure": name, "figure": figure} for name, figure in lines.items()], failed)

    @classmethod
    def compared(cls, figures: dict[str, Any], systems: dict[str, Any], lines: Columns) -> Self:
        """A report with the figures of several systems: a line for each measure, and a column for each system."""
        rows = [{"measure": name} | {one: cell(how, systems[one]) for one in systems} for name, how in lines.items()]
        return cls._lines(figures | systems, rows)

    @classmethod
    def _lines(cls, figures: dict[str, Any], rows: Sequence[Mapping[str, str]], failed: str = "") -> Self:
        return cls(figures, {title: itemgetter(title) for title in rows[0]}, rows, tuple(rows[0]), failed=failed)

    @property
    def rows(self) -> list[list[str]]:
        return [[cell(how, one) for how in self.columns.values()] for one in self.found]


def cell(how: str | Callable[[Any], str], row: Mapping[str, Any]) -> str:
    return how.format(**row) if isinstance(how, str) else how(row)


def fields_of(of: object, *names: str) -> dict[str, Any]:
    """These attributes of a plan or a result, as members of a JSON document."""
    return {name: getattr(of, name) for name in names}


def errors_text(errors: Mapping[str, int]) -> str:
    return ", ".join(f"{count} {name}" for name, count in errors.items()) or "0"
