"""Data types for the traffic of a cluster and its anomalies, as reported by servers and displayed by clients."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated

ByteRate = Annotated[float | None, "Both directions combined; null if not known yet"]


@dataclass(frozen=True, slots=True)
class ClientTraffic:
    """The traffic of one client of a backend or service."""

    address: str
    flows: int
    bytes_per_second: ByteRate


@dataclass(frozen=True, slots=True)
class TopTalker:
    """The traffic of one backend or service. A service is an address that clients connect to."""

    name: str
    address: Annotated[str, "Address and port; empty for a backend that has only a name"]
    flows: int
    share: Annotated[float, "Its fraction of all flows"]
    bytes_per_second: ByteRate
    states: Annotated[Mapping[str, int], "Number of flows by state"]
    clients: Annotated[tuple[ClientTraffic, ...], "The busiest clients"]


@dataclass(frozen=True, slots=True)
class TrafficSummary:
    """The traffic in the flow table: totals, and the busiest backends or services."""

    flows: Annotated[int, "Total number of flows in the table"]
    is_exact: Annotated[bool, "False if the numbers are estimated from a sample of a large table"]
    bytes_per_second: ByteRate
    count: Annotated[int, "Total number of backends or services, which may exceed the number listed"]
    carriers: Annotated[tuple[TopTalker, ...], "The busiest backends or services, by descending flow count"]


@dataclass(frozen=True, slots=True)
class GrowthContributor:
    """A client or backend that accounts for part of the growth of a traffic anomaly."""

    name: Annotated[
        str, "The contributing client or, if the anomaly is about a client, the backend that it connects to"
    ]
    share: Annotated[float, "The fraction of the growth that it accounts for"]


@dataclass(frozen=True, slots=True)
class TrafficAnomaly:
    """A backend, service or client whose flow count differs significantly from the previous hour."""

    kind: Annotated[str, "`backend`, `service` or `client`"]
    name: str
    flows: Annotated[int, "Current flow count"]
    usual: Annotated[int, "Median flow count over the previous hour"]
    curve: Annotated[tuple[int, ...], "Flow count for each minute, oldest first"]
    makers: Annotated[tuple[GrowthContributor, ...], "The main contributors to the growth"]
    unanswered: Annotated[float, "The fraction of its flows that are unanswered TCP connection attempts"]


@dataclass(frozen=True, slots=True)
class TrafficAnomalyReport:
    minutes: Annotated[int, "Number of minutes in each curve. No anomalies are reported during the first 10 minutes"]
    changes: Annotated[tuple[TrafficAnomaly, ...], "The anomalies, largest first"]
