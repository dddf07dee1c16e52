"""Raises an alert for each service whose balancers have all fallen silent. Performs no I/O, and reads no clock.

The evidence is their stored reports, the last of which the leader does not forget (`backends/upkeep.py`). The alert
therefore outlasts elections and restarts. A balancer that shuts down withdraws its report or marks it as stopped, and
raises none.

No report can arrive while the cluster has no leader or this node is not running. Afterwards, a silence is only
`unknown` until the balancers have had time to reconnect."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import replace

from rocinante.backends.constants import FORGET_DELAY_S
from rocinante.backends.evidence import NodeKnowledge
from rocinante.backends.index import Balancer, ServiceIndex
from rocinante.formats.datacenter_links import LinkState
from rocinante.formats.health import SERVICE_SILENT, Alert, HealthLevel
from rocinante.server.monitoring import constants
from rocinante.server.monitoring.alert_catalog import create_alert


class SilentServiceDetector:
    """One thread calls `update`, and any thread may read `alerts`."""

    def __init__(self) -> None:
        self.alerts: Sequence[Alert] = ()
        self._trusted_s = math.inf
        """The time from which a silence is that of the balancers, or infinity without a leader."""

    def note_outage(self) -> None:
        self._trusted_s = math.inf

    def update(self, services: Iterable[ServiceIndex], node: NodeKnowledge, now_s: float) -> None:
        """Examines the services. Must be called only while this node has a leader."""
        self._trusted_s = min(self._trusted_s, now_s + FORGET_DELAY_S)
        # The reports of a datacenter that is cut off do not show its balancers' states, and its link has an alert.
        audible = {node.datacenter, *(link.datacenter for link in node.links if link.state is LinkState.LIVE)}
        silent = {
            service.name: balancers
            for service in services
            if not service.has_active_balancer
            and (balancers := [item for item in service.balancers.values() if _is_silent(item, audible)])
        }
        names = sorted(silent)
        alerts = [_create_alert(name, silent[name]) for name in names[: constants.SILENT_SERVICES_LISTED_MAX]]
        if others := len(names) - len(alerts):
            text = f"all balancers of {others:,} more service{'s' * (others > 1)} have stopped reporting"
            alerts.append(create_alert(SERVICE_SILENT, "other services", text))
        if now_s < self._trusted_s:
            confirmed = {alert.subject for alert in self.alerts if alert.level is not HealthLevel.UNKNOWN}
            alerts = [
                item if item.subject in confirmed else replace(item, level=HealthLevel.UNKNOWN) for item in alerts
            ]
        self.alerts = alerts


def _is_silent(balancer: Balancer, datacenters: set[str]) -> bool:
    return not balancer.report.stopped_ms and balancer.datacenter in datacenters


def _create_alert(service: str, balancers: Sequence[Balancer]) -> Alert:
    last = max(balancers, key=lambda item: item.updated_ms)
    text = f"all balancers of {service} have stopped reporting, last {last.report.host} in {last.datacenter}"
    return create_alert(SERVICE_SILENT, service, text, since_ms=last.updated_ms)
