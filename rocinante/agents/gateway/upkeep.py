"""The periodic work of a balancing gateway that waits for the cluster or for backends, and so has a thread of its own:
learning the return addresses, testing its own, and resetting the strays."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, suppress

from rocinante.agents.balancer.data_plane import DataPlaneError
from rocinante.agents.conntrack.ctnetlink import CtnetlinkClient
from rocinante.agents.conntrack.gateway import Gateway
from rocinante.agents.gateway import constants
from rocinante.agents.gateway.data_plane import NftablesDataPlane
from rocinante.agents.gateway.nftables_socket import NftablesSocket
from rocinante.agents.gateway.return_addresses import KnownReturnAddresses
from rocinante.agents.gateway.return_check import ReturnPathCheck
from rocinante.agents.gateway.return_rules import ReturnPaths
from rocinante.agents.gateway.routes import find_transit_interfaces
from rocinante.agents.gateway.ruleset import TABLE_NAME
from rocinante.agents.gateway.strays import StrayTracker, are_links_current, decode_stray
from rocinante.agents.state_file import AgentStateStorage
from rocinante.backends.flow_planner import Plan
from rocinante.client import Client
from rocinante.errors import RocinanteError


class GatewayUpkeep:
    """`own` has the gateway's return addresses, and `storage` keeps those of the others."""

    def __init__(
        self,
        gateway: Gateway,
        plane: NftablesDataPlane,
        own: frozenset[bytes],
        storage: AgentStateStorage,
        get_client: Callable[[], Client],
    ) -> None:
        self._gateway = gateway
        self._plane = plane
        self._own = own
        self._get_client = get_client
        self._addresses = KnownReturnAddresses(own, storage)
        self._reported: dict[str, tuple[str, ...]] = {}
        """The return addresses of each service. The one whose turn is next comes first."""
        self._strays = StrayTracker()
        self._stopping = threading.Event()
        self._result: Future[None] | None = None
        self.return_check = ReturnPathCheck(own)
        self.problem = ""

    def start(self) -> None:
        if self._own:
            self._update_return_paths()  # the first rules must not lack what the previous ones had
        executor = ThreadPoolExecutor(1, thread_name_prefix="gateway-upkeep")
        self._result = executor.submit(self._run)
        executor.shutdown(wait=False)

    def raise_if_failed(self) -> None:
        if self._result is not None and self._result.done():
            self._result.result()

    def stop(self) -> None:
        self._stopping.set()
        if self._result is not None:
            self._result.exception()  # waits for the current round

    def _run(self) -> None:
        with closing(NftablesSocket()) as nftables, closing(CtnetlinkClient()) as kernel:
            while not self._stopping.wait(constants.UPKEEP_INTERVAL_S):
                try:
                    if self._own and (plan := self._plane.plan) is not None:
                        self._learn_addresses(plan)
                        self._update_return_paths()
                        # The responses for a standby go to the gateway with which it shares its address.
                        self.return_check.run_round({} if self._gateway.is_standby else plan)
                    self._reset_lost_strays(nftables, kernel)
                    self.problem = ""
                except (DataPlaneError, OSError) as error:
                    self.problem = f"cannot maintain the return paths or reset stray connections: {error}"

    def _learn_addresses(self, plan: Plan) -> None:
        """Reads one service per round, because gateways normally have the same services."""
        reported = self._reported = {name: found for name, found in self._reported.items() if name in plan}
        if (name := next(iter(plan.keys() - reported.keys() or reported), None)) is None:
            return
        reported[name] = reported.pop(name, ())
        with suppress(RocinanteError):  # the services report an outage or a missing permission
            api = self._get_client().backends
            for service in api.list(name, sessions=False, stale=True, timeout_s=constants.UPKEEP_TIMEOUT_S):
                reported[name] = service.return_addresses
                used = self._plane.used_return_addresses if len(reported) == len(plan) else None
                self._addresses.update((address for found in reported.values() for address in found), used)

    def _update_return_paths(self) -> None:
        others = self._addresses.others
        self._plane.set_return_paths(ReturnPaths(self._own, others, find_transit_interfaces(others)))

    def _reset_lost_strays(self, nftables: NftablesSocket, kernel: CtnetlinkClient) -> None:
        keys = [key for version in (4, 6) for key in nftables.list_keys(TABLE_NAME, f"strays{version}")]
        is_synchronized = bool(keys) and self._is_synchronized()
        strays = list(
            map(decode_stray, self._strays.select_lost(keys, time.monotonic(), is_synchronized=is_synchronized))
        )
        arrived = kernel.look_up(strays)
        self._plane.reset_connections([entry for index, entry in enumerate(strays) if index not in arrived])

    def _is_synchronized(self) -> bool:
        with suppress(RocinanteError):
            client = self._get_client()
            return self._gateway.has_all_flows and are_links_current(client.links(timeout_s=constants.UPKEEP_TIMEOUT_S))
        return False
