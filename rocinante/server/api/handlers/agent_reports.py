"""Decides whose status reports a caller may send and read. One that is limited to services is limited to their
balancers."""

from collections.abc import Sequence

from rocinante.flows.session import try_abbreviate
from rocinante.formats.agents import AgentView
from rocinante.server.api.handlers.context import RequestContext
from rocinante.server.auth.permissions import PermissionKind
from rocinante.server.auth.principal import Principal


def check_report(principal: Principal, balancer_name: str | None) -> None:
    """Checks that the caller may report as a balancer with this name, or for None as another kind of agent. The drains
    of a service wait for every balancer that has its name."""
    if principal.may_report_any_agent:
        return
    if balancer_name is None or not try_abbreviate(balancer_name):
        raise principal.zone_error(None, write=True)
    principal.check_service(PermissionKind.SESSIONS, balancer_name, write=True)


def list_agents(ctx: RequestContext) -> Sequence[AgentView]:
    """Returns the visible agents that are not balancers."""
    return () if ctx.principal.is_limited_to_services else ctx.node.agents.list_reports()


def list_balancers(ctx: RequestContext) -> Sequence[AgentView]:
    views = ctx.node.balancers.list_reports()
    services = ctx.principal.get_services(PermissionKind.BACKENDS)
    if services is None or not ctx.principal.is_limited_to_services:
        return views
    return [view for view in views if try_abbreviate(view.name) in services]
