"""The conntrack agent with connections that are offloaded to an nftables flowtable."""

import pytest

from tests.e2e.guest.machine import TEST_TIMEOUT_S, WAIT_TIMEOUT_S, GuestLab
from tests.support.datacenters import Datacenters
from tests.support.polling import wait_until

pytestmark = [pytest.mark.extended, pytest.mark.root, pytest.mark.timeout(TEST_TIMEOUT_S)]
ALIVE = {"TCP": "alive", "UDP": "alive"}


def test_offloaded_connections_survive_failover_and_failback(lab: GuestLab, datacenters: Datacenters) -> None:
    """The source NAT picks random ports, and the server's responses include the port."""

    def wait_for(name: str, **expected: object) -> None:
        wait_until(
            lambda: expected.items() <= lab.status(name).items(),
            lambda: str(lab.status(name)),
            timeout_s=WAIT_TIMEOUT_S,
            poll_s=1.0,
        )

    def is_offloaded(name: str) -> bool:
        assert lab.check_connections() == ALIVE
        return bool(lab.read_file(name, "/proc/thread-self/net/nf_conntrack").count("[OFFLOAD]") == len(ALIVE))

    lab.boot_gateways(datacenters["dc1"].nodes[1].grpc)
    lab.move_gateway_addresses("", "gateway1")
    for name in ("gateway1", "gateway2"):
        lab.start_agent(name, "root", "conntrack", "--virtual-address", "10.1.0.1", "--virtual-address", "10.2.0.1")
        wait_for(name, ready=True)
    lab.connect_through_gateway()
    wait_until(lambda: is_offloaded("gateway1"), timeout_s=WAIT_TIMEOUT_S, poll_s=0.5)
    wait_for("gateway2", others=len(ALIVE))
    for source, target in (("gateway1", "gateway2"), ("gateway2", "gateway1")):
        lab.move_gateway_addresses(source, target)
        wait_for(target, active=True)
        wait_until(lambda name=target: is_offloaded(name), timeout_s=WAIT_TIMEOUT_S, poll_s=0.5)
