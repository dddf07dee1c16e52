"""Describes the results of moves for operators. A message claims only what the balancers have seen."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from statistics import fmean
from typing import Final

from rocinante.backends.evacuation.aftermath import Damage
from rocinante.backends.evacuation.findings import BASELINE_S, Fate, Obstacle, Verdict
from rocinante.backends.evacuation.measurements import Participant
from rocinante.backends.evacuation.verdict import Assessment, Conclusion

_NAMES_MAX: Final = 3
_OBSTACLES: Final = {
    Obstacle.BEFORE_BALANCER: (
        "Their clients have paused, or their packets did not reach {hosts}. Likely causes of the latter: a firewall "
        "that admits only connections whose beginning it has seen, a route filter, or a missing route"
    ),
    Obstacle.BEHIND_BALANCER: (
        "The clients' packets reached {hosts}, but no response came back. Likely causes: a firewall or disabled "
        "forwarding there, a filter of foreign source addresses on the way to the backends, or a missing route to the "
        "return addresses"
    ),
    Obstacle.TOWARD_CLIENTS: (
        "Packets passed {hosts}, but one end did not receive them. Likely causes: a firewall, a filter of source "
        "addresses, a smaller MTU, or a missing route from there to the clients or the backends"
    ),
    Obstacle.NO_ARRIVALS: (
        "The clients have paused, or their packets did not reach {hosts}. Likely causes of the latter: a firewall "
        "that lacks the service's port, a route filter, or a missing route"
    ),
    Obstacle.REJECTION: (
        "Their packets through {hosts} got a reset as the response. Likely causes: a firewall that rejects "
        "connections whose beginning it has not seen, or a NAT between there and the backends"
    ),
    Obstacle.NEW_CONNECTIONS: (
        "Likely causes: a firewall that refuses them at {hosts} or on the way to its backends, a smaller MTU, or a "
        "missing route to its return address"
    ),
}
_OTHER_FATES: Final = {
    "reset": (Fate.RESET,),
    "stalled": (Fate.STALLED, Fate.RETRANSMITTING),
    "silent": (Fate.SILENT,),
    "closed": (Fate.ABORTED,),
}


def join_names(names: Iterable[str]) -> str:
    listed = list(dict.fromkeys(names))
    others = len(listed) - _NAMES_MAX
    return ", ".join(listed[:_NAMES_MAX]) + f" and {others} more" * (others > 0)


def describe_success(assessment: Assessment) -> str:
    verified = assessment.list_services(Verdict.CONFIRMED)
    if assessment.leg.is_return:
        message = f"returned to {_name_targets(assessment)}"
    else:
        message = f"moved to {_name_targets(assessment)} after {assessment.left_s - assessment.leg.start_s:.1f} s"
    message += f": {_describe_traffic(assessment, verified)}"
    if _do_new_connections_work(assessment):
        message += "; new connections work"
    if others := assessment.findings.keys() - verified:
        message += f" (too little traffic to verify {join_names(sorted(others))})"
    return message


def describe_failure(assessment: Assessment, conclusion: Conclusion, successor_fault: str) -> str:
    """Explains any conclusion but CONFIRMED. The first sentence is short, because the status repeats it."""
    if conclusion is Conclusion.OFFLOADED:
        return f"the connections of {join_names(assessment.offloaded)} are in a flowtable, where they cannot be seen"
    if conclusion is Conclusion.REMAINING:
        return _explain_remainder(assessment, successor_fault)
    if conclusion is Conclusion.IDLE:
        return _describe_idleness(assessment)
    verdicts = (Verdict.BROKEN,) if conclusion is Conclusion.BROKEN else (Verdict.SILENT, Verdict.STOPPED)
    services = assessment.list_services(*verdicts)
    obstacle = assessment.findings[services[0]].obstacle
    explanation = _OBSTACLES[obstacle].format(hosts=_name_targets(assessment))
    if obstacle is Obstacle.NO_ARRIVALS:
        return f"in {services[0]}, new connections have stopped arriving. {explanation}"
    if obstacle is not Obstacle.NEW_CONNECTIONS:
        return f"in {join_names(services)}, {_describe_traffic(assessment, services)}. {explanation}"
    # If only one direction has moved, the first response of a new connection can arrive before its entry.
    if not assessment.leg.is_return and _list_remaining(assessment):
        explanation = f"Half of their path has moved: {_explain_remainder(assessment, successor_fault)}"
    failed = sum(assessment.findings[name].failed_connections for name in services)
    return f"in {join_names(services)}, {failed:,} or more new connections failed. {explanation}"


def describe_damage(damages: Mapping[str, Damage], *, has_counted_traffic_back: bool) -> str:
    """Returns what has become of the interrupted connections, as the end of a sentence."""
    total = Damage(*map(sum, zip(*damages.values(), strict=True)))
    parts = (
        (total.reset, "reset"),
        (total.stalled, "still stalled"),
        (total.silent, "still silent"),
        (total.resumed, "resumed"),
    )
    counts = ", ".join(f"{count:,} {state}" for count, state in parts if count)
    text = f". Interrupted connections: {counts}" if counts else ""
    return text + ", but its traffic has not resumed" * (not has_counted_traffic_back)


def _describe_traffic(assessment: Assessment, services: Sequence[str]) -> str:
    findings = [assessment.findings[name] for name in services]
    parts = []
    for is_udp, claim in (False, "connections continue"), (True, "UDP flows get responses"):
        fates = Counter(fate for item in findings for flow, fate in item.fates.items() if flow.is_udp == is_udp)
        if total := fates.total() - fates[Fate.UNAFFECTED]:
            counts = ((sum(fates[fate] for fate in group), state) for state, group in _OTHER_FATES.items())
            others = ", ".join(f"{count:,} {state}" for count, state in counts if count)
            parts.append(f"{fates[Fate.CONTINUED]:,} of {total:,} {claim}" + f" ({others})" * bool(others))
    if parts and any(assessment.samplings[name] > 1 for name in services):
        parts[-1] += " in a sample"
    if counted := [item.rates for item in findings if item.rates]:
        # Each service of a director has the counts of the whole host.
        add, unit = (max, "packets") if counted[0].are_packets else (sum, "connections")
        requests, responses = add(item.requests for item in counted), add(item.responses for item in counted)
        parts.append(f"{requests:,.0f} {unit} per second arrive there, and {responses:,.0f} go back to the clients")
    return "; ".join(parts) or "no older connection has moved"


def _describe_idleness(assessment: Assessment) -> str:
    if assessment.leg.is_return and not any(item.traffic_s > assessment.leg.start_s for item in assessment.inside):
        return f"no traffic was seen at {join_names(item.host for item in assessment.inside)}"
    baseline_s = assessment.leg.start_s - BASELINE_S
    if assessment.leg.is_return and not any(item.traffic_s > baseline_s for item in assessment.sources):
        return "no other balancer had traffic to give back"
    traffic = _describe_traffic(assessment, assessment.list_services(Verdict.UNCONFIRMED))
    has_new = _do_new_connections_work(assessment)
    return f"too few connections stayed active during the move: {traffic}" + "; new connections work" * has_new


def _do_new_connections_work(assessment: Assessment) -> bool:
    results = [(item.do_new_connections_work, item.failed_connections) for item in assessment.findings.values()]
    return any(do_work for do_work, _ in results) and all(do_work or not failed for do_work, failed in results)


def _name_targets(assessment: Assessment) -> str:
    """Names the balancers to which the traffic has moved, or should have."""
    start_s = assessment.leg.start_s

    def has_gained(target: Participant) -> bool:
        before = [item.window.requests for item in target.windows if start_s - BASELINE_S < item.time_s <= start_s]
        return any(item.window.requests > fmean(before or [0]) for item in target.windows if item.time_s > start_s)

    targets = list(filter(has_gained, assessment.targets)) or assessment.targets
    return join_names(item.host for item in targets) or "another balancer"


def _list_remaining(assessment: Assessment) -> list[Participant]:
    return [item for item in assessment.inside if item.traffic_s > assessment.now_s - 2]


def _explain_remainder(assessment: Assessment, successor_fault: str) -> str:
    """Explains why the withdrawn hosts still have traffic. A successor may have found its own fault by now, and have
    given the traffic back."""
    remaining = _list_remaining(assessment) or assessment.inside
    hosts = join_names(item.host for item in remaining)
    windows = [item.window for participant in remaining for item in participant.windows[-2:]]
    has_requests = any(window.requests for window in windows)
    if has_requests and successor_fault:
        return f"the clients' packets still reach {hosts}, and {successor_fault}"
    if has_requests:
        return (
            f"the clients' packets still reach {hosts}. Likely causes: the other balancers' route is filtered (also "
            "by NETWORKS4 in their bird.conf) or their uplink is down, a router ignores the length of the AS path, "
            "rocinante-announce is stopped, or keepalived lacks the manual's scripts"
        )
    if any(window.responses for window in windows):
        return (
            f"the backends' responses still pass {hosts}. Likely causes: the WAN does not carry the other gateways' "
            "routes to its return address, or the backends' route leads to its own address"
        )
    return f"{hosts} still routes the connections of other gateways to its backends: drain those backends first"
