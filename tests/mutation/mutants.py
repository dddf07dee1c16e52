"""The registry of all mutants by name, starting with those in the Raft core."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant
from tests.mutation.mutants_affinity import AFFINITY
from tests.mutation.mutants_agent_files import AGENT_FILES
from tests.mutation.mutants_authority import AUTHORITY
from tests.mutation.mutants_backend_agents import BACKEND_AGENTS
from tests.mutation.mutants_backend_changes import BACKEND_CHANGES
from tests.mutation.mutants_backend_nodes import BACKEND_NODES
from tests.mutation.mutants_backend_rules import BACKEND_RULES
from tests.mutation.mutants_backend_simulation import BACKEND_SIMULATION
from tests.mutation.mutants_busy_gateways import BUSY_GATEWAYS
from tests.mutation.mutants_bypass import BYPASS
from tests.mutation.mutants_connections import CONNECTIONS
from tests.mutation.mutants_conntrack import ENDS, TAKE_OVERS
from tests.mutation.mutants_cookies import COOKIES
from tests.mutation.mutants_drain_evidence import DRAIN_EVIDENCE
from tests.mutation.mutants_elections import ELECTIONS
from tests.mutation.mutants_failover import FAILOVER
from tests.mutation.mutants_flow_rounds import FLOW_ROUNDS
from tests.mutation.mutants_forwarded_flows import FORWARDED_FLOWS
from tests.mutation.mutants_gateway_balancing import GATEWAY_BALANCING
from tests.mutation.mutants_haproxy import BALANCERS
from tests.mutation.mutants_haproxy_drains import HAPROXY_DRAINS
from tests.mutation.mutants_holders import HOLDERS
from tests.mutation.mutants_ipvs import IPVS
from tests.mutation.mutants_kernel_balancer import KERNEL_BALANCER
from tests.mutation.mutants_layer4_proxies import LAYER4_PROXIES
from tests.mutation.mutants_leader import MEMBERSHIP, READS_AND_TRANSFER
from tests.mutation.mutants_leases import LEASES
from tests.mutation.mutants_link_decisions import LINK_DECISIONS
from tests.mutation.mutants_link_flows import LINK_FLOWS
from tests.mutation.mutants_link_keys import LINK_KEYS
from tests.mutation.mutants_link_streams import LINK_STREAMS
from tests.mutation.mutants_links import LINKS
from tests.mutation.mutants_log import REPLICATION, SNAPSHOTS
from tests.mutation.mutants_lost_proxies import LOST_PROXIES
from tests.mutation.mutants_nginx_relay import NGINX_RELAY
from tests.mutation.mutants_nginx_router import NGINX_ROUTER
from tests.mutation.mutants_node import NODE
from tests.mutation.mutants_open_access import OPEN_ACCESS
from tests.mutation.mutants_outdated_checks import OUTDATED_CHECKS
from tests.mutation.mutants_placement import PLACEMENT
from tests.mutation.mutants_protocols import PROTOCOLS
from tests.mutation.mutants_proxy_requests import PROXY_REQUESTS
from tests.mutation.mutants_proxy_templates import PROXY_TEMPLATES
from tests.mutation.mutants_routed_gateways import ROUTED_GATEWAYS
from tests.mutation.mutants_routed_simulation import ROUTED_SIMULATION
from tests.mutation.mutants_service_isolation import SERVICE_ISOLATION
from tests.mutation.mutants_service_permissions import SERVICE_PERMISSIONS
from tests.mutation.mutants_session_balancing import SESSION_BALANCING
from tests.mutation.mutants_session_ends import SESSION_ENDS
from tests.mutation.mutants_status_records import STATUS_RECORDS
from tests.mutation.mutants_transports import TRANSPORTS

MUTANTS: Final[dict[str, Mutant]] = {
    mutant.name: mutant
    for mutant in (
        *ELECTIONS,
        *REPLICATION,
        *SNAPSHOTS,
        *MEMBERSHIP,
        *READS_AND_TRANSFER,
        *NODE,
        *NGINX_RELAY,
        *NGINX_ROUTER,
        *BACKEND_CHANGES,
        *BACKEND_NODES,
        *DRAIN_EVIDENCE,
        *FLOW_ROUNDS,
        *FORWARDED_FLOWS,
        *LINKS,
        *LINK_STREAMS,
        *LINK_FLOWS,
        *LINK_DECISIONS,
        *LINK_KEYS,
        *STATUS_RECORDS,
        *PROTOCOLS,
        *SERVICE_ISOLATION,
        *SERVICE_PERMISSIONS,
        *TRANSPORTS,
        *BYPASS,
        *SESSION_BALANCING,
        *SESSION_ENDS,
        *COOKIES,
        *TAKE_OVERS,
        *GATEWAY_BALANCING,
        *ROUTED_GATEWAYS,
        *ROUTED_SIMULATION,
        *BUSY_GATEWAYS,
        *AUTHORITY,
        *FAILOVER,
        *OPEN_ACCESS,
        *PROXY_REQUESTS,
        *PROXY_TEMPLATES,
        *OUTDATED_CHECKS,
        *ENDS,
        *BALANCERS,
        *LOST_PROXIES,
        *PLACEMENT,
        *HOLDERS,
        *HAPROXY_DRAINS,
        *IPVS,
        *AFFINITY,
        *BACKEND_AGENTS,
        *BACKEND_RULES,
        *KERNEL_BALANCER,
        *BACKEND_SIMULATION,
        *LEASES,
        *CONNECTIONS,
        *LAYER4_PROXIES,
        *AGENT_FILES,
    )
}
