"""Tests which backends have metrics if there are too many."""

import pytest

from rocinante.formats.backends import BackendHealth, BackendState, BackendStatus, ServiceStatus
from rocinante.server.api.rest import metrics


def make_backend(address: str, *, is_listed: bool, failing: int = 0, sessions: int = 0) -> BackendStatus:
    return BackendStatus(
        address=address,
        state=BackendState.ENABLED if is_listed else BackendState.DRAINING,
        reason="",
        changed_by="",
        changed_ms=0,
        draining_in_file=False,
        datacenters=("dc1",) * is_listed,
        health=BackendHealth.DOWN if failing else BackendHealth.UP,
        observers=int(is_listed),
        failing=failing,
        failures=(),
        sessions=sessions,
    )


REMOVED = make_backend("10.0.0.1:80", is_listed=False)
REMOVED_IN_USE = make_backend("10.0.0.2:80", is_listed=False, sessions=3)
HEALTHY = make_backend("10.0.0.3:80", is_listed=True)
DEAD = make_backend("10.0.0.4:80", is_listed=True, failing=1)


@pytest.mark.parametrize(("limit", "listed", "unlisted"), [(1, 1, 2), (2, 0, 2), (3, 0, 1), (4, 0, 0)])
def test_metrics_omit_least_important_backends_and_count_them(limit, listed, unlisted, monkeypatch) -> None:
    monkeypatch.setattr(metrics, "_BACKENDS_MAX", limit)
    services = [ServiceStatus("api", 1, (), (REMOVED, REMOVED_IN_USE)), ServiceStatus("web", 1, (), (HEALTHY, DEAD))]
    samples = list(metrics._backend_samples(services))
    shown = {dict(sample.labels)["backend"] for sample in samples if sample.name == "backend_down"}
    assert shown == {backend.address for backend in (DEAD, HEALTHY, REMOVED_IN_USE, REMOVED)[:limit]}
    omitted = {dict(sample.labels)["listed"]: sample.value for sample in samples if sample.name == "backends_omitted"}
    assert omitted == {"true": listed, "false": unlisted}
