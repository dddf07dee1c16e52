"""Failover statuses for the web UI tests, and a way to make the browser receive them in place of the node's."""

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, replace

from rocinante.formats.failover import (
    BalancerState,
    BalancerStatus,
    FailoverOutcome,
    FailoverScenario,
    FailoverStatus,
    ServiceFailover,
)
from tests.integration.browser.pages import DemoPage

REPLACE_RESPONSES = """
    const send = fetch;
    window.fetch = async (url, options) => {
        if (!url.startsWith("/v1/failover/status")) return send(url, options);
        const service = new URL(url, location).searchParams.get("service");
        const { outcome } = window.failover.services?.find(({ name }) => name === service) ?? {};
        if (outcome) return Response.json({ outcome, summary: `summary of ${service}` });
        return Response.json(window.failover, { status: window.failover.error?.status ?? 200 });
    };
"""


@contextmanager
def supply_status(page: DemoPage, body: dict[str, object]) -> Iterator[None]:
    """Responds to the page's requests for the failover status with `window.failover`, which is `body` at first."""
    source = f"window.failover = {json.dumps(body)}; {{ {REPLACE_RESPONSES} }}"
    script = page.driver.execute_cdp_cmd("Page.addScriptToEvaluateOnNewDocument", {"source": source})
    try:
        yield
    finally:
        page.run_cdp_command("Page.removeScriptToEvaluateOnNewDocument", identifier=script["identifier"])


def reload_status(page: DemoPage, body: dict[str, object]) -> None:
    """Returns to the overview from another view, which is faster than waiting for the next poll."""
    page.run_script("window.failover = arguments[0]; location.hash = '#/limits'", body)
    page.find("#view-overview[hidden]")
    page.run_script("location.hash = '#/'")


def make_error(status: int, message: str) -> dict[str, object]:
    return {"error": {"status": status, "code": "UNKNOWN", "message": message}}


def make_gateway(host: str, datacenter: str, connections: int | None, state="active", reason="") -> BalancerStatus:
    return BalancerStatus(host, datacenter, "gateway", BalancerState(state), reason, connections)


def make_service(name: str, balancers: Sequence[BalancerStatus], **risks: tuple[str, str]) -> ServiceFailover:
    """Creates a service with a scenario for each place. It is safe unless `risks` has its outcome and result."""
    datacenters = dict.fromkeys(balancer.datacenter for balancer in balancers)
    places = [(balancer.host, balancer.datacenter) for balancer in balancers]
    places += [(datacenter, datacenter) for datacenter in datacenters if len(datacenters) > 1]
    scenarios = []
    for place, datacenter in places:
        scenario = FailoverScenario(
            place, datacenter, place == datacenter, FailoverOutcome.SAFE, "all continue", lost_with_backends=0
        )
        if place in risks:
            scenario = replace(scenario, outcome=FailoverOutcome(risks[place][0]), result=risks[place][1])
        scenarios.append(scenario)
    return ServiceFailover(name, find_worst(scenarios), tuple(balancers), tuple(scenarios))


def make_status(summary: str, *services: ServiceFailover) -> dict[str, object]:
    return asdict(FailoverStatus(find_worst(services), summary, services, 1_800_000_000_000, 1_800_000_000_000))


def find_worst(items: Sequence[FailoverScenario] | Sequence[ServiceFailover]) -> FailoverOutcome:
    return max((item.outcome for item in items), key=list(FailoverOutcome).index)
