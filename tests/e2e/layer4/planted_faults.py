"""Mistakes in a network or on a gateway that matter only when the traffic moves. Each is a context manager that takes
the lab, and repairs the fault at its end."""

import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any, Final, NamedTuple

from rocinante.tools.netns.network import NamespaceHost
from tests.e2e.layer4.pair_lab import PairLab
from tests.e2e.layer4.routed_lab import RoutedLab
from tests.e2e.layer4.sites import SERVICE, Gateway, SiteLab
from tests.support.doc_examples import read_example

MOVED, UNDONE, REFUSED, NOT_VERIFIED = "moved", "undone", "refused", "not_verified"
_CLIENTS: Final = "10.100.0.0/24"


class Fault(NamedTuple):
    plant: Callable[[Any], AbstractContextManager[object]]
    outcomes: Sequence[str]
    """There are two if the agents may find the fault before the move begins, or if it may leave only silence."""
    message: str = ""
    """A part of the result's message."""
    is_forced_too: bool = False
    """Whether the status names the fault in advance, so that only a forced move begins. It too must lose no TCP
    connection."""


def format_inside_filter(*sites: int) -> str:
    """Returns BIRD's filter for the networks and the return addresses of these sites."""
    ipv4 = ", ".join(f"10.{site}.0.0/16+, 10.255.{site}.0/24+" for site in sites)
    ipv6 = ", ".join(f"2001:db8:{site}::/48+, 2001:db8:255:{site}::/64+" for site in sites)
    return f"filter inside {{ if net.type = NET_IP4 then {{ if net ~ [ {ipv4} ] then accept; }} " + (
        f"else if net ~ [ {ipv6} ] then accept; reject; }}"
    )


@contextmanager
def _undone_by(plant: Callable[[], object], repair: Callable[[], object]) -> Iterator[None]:
    plant()
    try:
        yield
    finally:
        repair()


def _run(host: NamespaceHost, plant: str, repair: str) -> AbstractContextManager[None]:
    return _undone_by(lambda: host.run("sh", "-ec", plant), lambda: host.run("sh", "-ec", repair))


@contextmanager
def _combine(*faults: AbstractContextManager[object]) -> Iterator[None]:
    with ExitStack() as stack:
        for fault in faults:
            stack.enter_context(fault)
        yield


def add_chain(host: NamespaceHost, chain: str, table: str = "fault") -> AbstractContextManager[None]:
    return _run(host, f"nft 'table inet {table} {{ chain fault {{ {chain}; }}; }}'", f"nft delete table inet {table}")


def masquerade_wan(lab: RoutedLab, protocol: str) -> AbstractContextManager[None]:
    match = f"oifname wan0 ip saddr 10.255.0.0/16 meta l4proto {protocol}"
    return add_chain(lab.routers[2], f"type nat hook postrouting priority srcnat; {match} masquerade")


def drop_forwarded(host: NamespaceHost, match: str = "") -> AbstractContextManager[None]:
    return add_chain(host, f"type filter hook forward priority 0; {match} drop")


def _set_sysctl(host: NamespaceHost, name: str, value: int) -> AbstractContextManager[None]:
    return _run(host, f"sysctl {name}={value}", f"sysctl {name}={host.run('sysctl', '-n', name)}")


def _edit_bird(lab: RoutedLab, host: NamespaceHost, old: str, new: str) -> AbstractContextManager[None]:
    config = lab.read_bird_config(host)
    assert old in config
    return _undone_by(
        lambda: lab.reconfigure_bird(host, config.replace(old, new)), lambda: lab.reconfigure_bird(host, config)
    )


def change_options(
    lab: SiteLab, gateways: Sequence[Gateway], edit: Callable[[list[str]], list[str]]
) -> AbstractContextManager[None]:
    def restart(options: Sequence[list[str]]) -> None:
        for gateway, own in zip(gateways, options, strict=True):
            gateway.options = own
            gateway.stop_agent()
            gateway.start_agent()
        lab.wait_until_healthy()

    usual = [gateway.options for gateway in gateways]
    return _undone_by(lambda: restart([edit(options) for options in usual]), lambda: restart(usual))


@contextmanager
def _stop_announcer(lab: RoutedLab) -> Iterator[None]:
    gateway = lab.gateways[2]
    with _undone_by(lab.announcers[gateway.host.name].kill, lambda: lab.start_announcer(gateway)):
        lab.wait_for("the agent reports it", lambda: "rocinante-announce" in gateway.status["problem"])
        yield


def drop_responses(lab: RoutedLab, site: int = 2) -> AbstractContextManager[None]:
    """The provider rejects the service's address as a source."""
    return drop_forwarded(lab.internet, f"iifname up{site} ip saddr {SERVICE}")


def remove_backup_default_route(lab: RoutedLab) -> AbstractContextManager[None]:
    return _run(lab.routers[1], "ip route delete default", "ip route add default via 10.9.9.2")


def _exclude_clients(lab: RoutedLab, index: int) -> AbstractContextManager[None]:
    return change_options(lab, [lab.gateways[index]], lambda options: [*options, f"--exclude={_CLIENTS}"])


ROUTED: Final = {
    "wan-exports-own-prefixes": Fault(
        lambda lab: _edit_bird(lab, lab.routers[2], format_inside_filter(1, 2), format_inside_filter(2)),
        [UNDONE],
        "responses still pass",
    ),
    "wan-filters-foreign-sources": Fault(
        lambda lab: drop_forwarded(lab.routers[2], "oifname wan0 ip saddr 10.255.1.0/24"),
        [REFUSED],
        "gateway21 in dc2 could not continue the connections",
        is_forced_too=True,
    ),
    "wan-blocks-backends": Fault(
        lambda lab: drop_forwarded(lab.routers[1], "iifname wan0 ip daddr 10.1.0.0/24"),
        [REFUSED],
        "gateway21 in dc2 cannot use the backend 10.1.0.",
        is_forced_too=True,
    ),
    "uplink-without-session": Fault(
        lambda lab: _undone_by(
            lambda: lab.run_birdc(lab.routers[2], 'disable "uplink*"'),
            lambda: lab.run_birdc(lab.routers[2], 'enable "uplink*"'),
        ),
        [UNDONE],
        "packets still reach",
    ),
    "networks4": Fault(
        lambda lab: _edit_bird(lab, lab.gateways[2].host, "192.0.2.0/24+, ", ""), [UNDONE], "packets still reach"
    ),
    "responses-dropped": Fault(drop_responses, [UNDONE], "one end did not receive them"),
    "requests-dropped": Fault(
        lambda lab: drop_forwarded(lab.routers[2], f"ip daddr {SERVICE}"), [NOT_VERIFIED, UNDONE], "gateway21"
    ),
    "no-route-to-clients": Fault(
        lambda lab: _run(
            lab.gateways[2].host, f"ip route add unreachable {_CLIENTS}", f"ip route delete unreachable {_CLIENTS}"
        ),
        [UNDONE],
        "gateway21 in dc2",
    ),
    "second-firewall": Fault(lambda lab: drop_forwarded(lab.gateways[2].host), [UNDONE, REFUSED], "gateway21 in dc2"),
    "interface-does-not-forward": Fault(
        lambda lab: _set_sysctl(lab.gateways[2].host, "net.ipv4.conf.eth0.forwarding", 0),
        [UNDONE, REFUSED],
        "gateway21 in dc2",
    ),
    "host-does-not-forward": Fault(
        lambda lab: _set_sysctl(lab.gateways[2].host, "net.ipv4.ip_forward", 0), [REFUSED], "forwarding is disabled"
    ),
    "bird-stopped": Fault(
        lambda lab: _undone_by(
            lambda: lab.stop_bird(lab.gateways[2].host), lambda: lab.restart_bird(lab.gateways[2].host)
        ),
        [REFUSED],
        "BGP is stopped",
    ),
    "successor-excludes-clients": Fault(
        lambda lab: _exclude_clients(lab, 2), [REFUSED], "gateway21 in dc2 does not install", is_forced_too=True
    ),
    "carrier-excludes-clients": Fault(
        lambda lab: _combine(_exclude_clients(lab, 0), _exclude_clients(lab, 1)),
        [REFUSED],
        "in dc1 does not share",
        is_forced_too=True,
    ),
    "no-backup-default-route": Fault(remove_backup_default_route, [MOVED]),
    "strict-rp-filter": Fault(
        lambda lab: _combine(
            *(_set_sysctl(lab.gateways[2].host, f"net.ipv4.conf.{name}.rp_filter", 1) for name in ("all", "eth0"))
        ),
        [MOVED],
    ),
    "announcer-stopped": Fault(_stop_announcer, [MOVED]),
}


def _masquerade(lab: PairLab) -> AbstractContextManager[None]:
    chain = "type nat hook postrouting priority srcnat; ct status dnat masquerade"
    return _combine(*(add_chain(gateway.host, chain) for gateway in lab.gateways))


def ignore_gateway(lab: PairLab, gateway: Gateway) -> AbstractContextManager[None]:
    """A switch on the clients' side drops the responses of one gateway, which none of its own tests can show."""
    (link,) = json.loads(gateway.host.run("ip", "-json", "link", "show", "lan0"))
    return add_chain(lab.clients, f"type filter hook input priority 0; ether saddr {link['address']} drop")


def _route_to_own_address(lab: PairLab) -> AbstractContextManager[None]:
    commands = [f"ip route replace default via 198.51.100.{number}" for number in (11, 1)]
    return _combine(*(_run(host, *commands) for host in lab.backends))


@contextmanager
def _omit_settings(lab: PairLab) -> Iterator[None]:
    """Leaves the standby with the kernel's conntrack settings, and without a firewall."""
    gateway = lab.gateways[1]
    gateway.set_sysctls("net.netfilter.nf_conntrack_tcp_loose = 1\nnet.netfilter.nf_conntrack_tcp_be_liberal = 0")
    gateway.host.run("nft", "delete table inet gateway")
    try:
        yield
    finally:
        gateway.set_sysctls(read_example("gateway/sysctl.conf"))
        gateway.reload_firewall()


PAIR: Final = {
    "masquerade": Fault(_masquerade, [REFUSED], "replace masquerade with snat", is_forced_too=True),
    "backends-route-to-own-address": Fault(_route_to_own_address, [UNDONE], "responses still pass gateway1"),
    "standby-firewall": Fault(lambda lab: drop_forwarded(lab.gateways[1].host), [UNDONE, REFUSED], "gateway2 in dc1"),
    "no-sysctls-or-firewall": Fault(_omit_settings, [MOVED]),
    "no-virtual-address": Fault(lambda lab: change_options(lab, lab.gateways, lambda _options: []), [MOVED]),
}
