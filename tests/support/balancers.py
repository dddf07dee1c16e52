"""Builds the status reports of load balancers."""

from typing import Any

from rocinante.client.cluster import build_agent_report
from rocinante.formats.agents import BALANCER_KIND, AgentView
from rocinante.pb.v1.cluster_pb2 import TellAgentRequest


def make_report(
    number: int, *, ends: bool = False, ends_with_connection: bool = False, **fields: Any
) -> TellAgentRequest:
    """Returns the report of a ready balancer "web" that has been running on the host `lbNUMBER` for a day."""
    defaults = {
        "name": "web",
        "host": f"lb{number}",
        "place": f"pid {4_000 + number}",
        "up_ms": 86_400_000,
        "about": "flows in use: 0",
    }
    request = build_agent_report(AgentView(BALANCER_KIND, instance=number, **(defaults | fields)), ends=ends)
    request.ends_with_connection = ends_with_connection
    return request
