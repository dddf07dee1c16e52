"""Network faults between nodes: partitions, random packet loss and delay.

All faults are applied on the bridge, so that they are managed in one place and look like a real network to the nodes.
Clients can always reach every node, because the most interesting client is the one that talks to a partitioned leader.
Only IP traffic is affected. ARP keeps working, as on a switch whose ports are up.

A `Link` is one direction, (source, target). Partitions and losses accumulate until `heal`, which returns the number of
affected packets. A fault that affected no packets had no effect.

TCP hides duplicate packets from the nodes, so there is no duplication fault. The simulator covers duplicated and
reordered *messages*."""

import json
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Set
from itertools import permutations
from typing import Final

from tests.faults.namespaces import BRIDGE, NetworkLab, node_address, run_command
from tests.faults.relay import DELAY_IN, DELAY_OUT, JITTER

Link = tuple[int, int]

RELAY_TIMEOUT_S: Final = 20.0
_COUNTER: Final = re.compile(r"counter packets (\d+)")


def links_between(group: Iterable[int], other_group: Iterable[int]) -> set[Link]:
    """Returns all links between two groups of nodes, in both directions."""
    first, second = list(group), list(other_group)
    return {(a, b) for a in first for b in second if a != b} | {(b, a) for a in first for b in second if a != b}


def links_among(nodes: Iterable[int]) -> set[Link]:
    """Returns all links among these nodes, in both directions."""
    return set(permutations(nodes, 2))


def links_from_to(sources: Iterable[int], targets: Iterable[int]) -> set[Link]:
    """Returns the links from `sources` to `targets`, in that direction only."""
    target_list = list(targets)
    return {(a, b) for a in sources for b in target_list if a != b}


class Network:
    """Injects partitions, packet loss and delay on the bridge between the nodes."""

    def __init__(self, lab: NetworkLab) -> None:
        self._lab = lab
        self._cut: set[Link] = set()
        self._loss: dict[Link, int] = {}
        self._relay: subprocess.Popen[str] | None = None
        self._longest_delay_s = 0.0

    def cut(self, links: Set[Link]) -> None:
        """Drops all packets on these links."""
        self._cut |= links
        self._apply_rules()

    def add_loss(self, links: Set[Link], percent: int) -> None:
        """Drops the given percentage of the packets on these links at random."""
        if not 0 < percent < 100:
            raise ValueError(f"percent: must be between 1 and 99, got {percent}")
        self._loss |= dict.fromkeys(links, percent)
        self._apply_rules()

    def delay(self, links: Set[Link], low_ms: int, high_ms: int, seed: str) -> None:
        """Delays every packet on these links by a time between `low_ms` and `high_ms` (see relay.py)."""
        if self._relay is not None:
            raise RuntimeError("a packet delay is already active")
        command = [*self._lab.bridge_prefix, "setpriv", "--pdeathsig", "KILL", "--", sys.executable]
        command += ["-m", "tests.faults.relay", str(low_ms), str(high_ms), seed]
        self._relay = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True)
        self._longest_delay_s = high_ms * (1 + JITTER) / 1000
        assert self._relay.stdout is not None
        if self._relay.stdout.readline() != "ready\n":
            raise RuntimeError(f"the relay failed to start and exited with status {self._relay.wait(RELAY_TIMEOUT_S)}")
        self._run_ip("link", "set", DELAY_OUT, "master", BRIDGE, "up")
        self._run_ip("link", "set", DELAY_OUT, "type", "bridge_slave", "learning", "off", "flood", "off")
        # last, because the relay's output device must be up first.
        self._run_ip("link", "set", DELAY_IN, "txqueuelen", "10000", "up")
        targets = {
            source: [target for origin, target in sorted(links) if origin == source] for source, _ in sorted(links)
        }
        chains = "\n".join(
            f"chain n{source} {{\ntype filter hook ingress device n{source} priority 0\n"
            f"ip daddr {{ {', '.join(map(node_address, link_targets))} }} fwd to {DELAY_IN}\n}}"
            for source, link_targets in targets.items()
        )
        self._run_nft(f"table netdev delay {{\n{chains}\n}}\n")

    def restore_links(self) -> None:
        """Restores the partitioned links. Random loss and delays stay in effect."""
        self._cut.clear()
        self._apply_rules()

    def heal(self) -> int:
        """Removes all network faults, and returns the number of packets that were dropped or delayed."""
        dropped = sum(map(int, _COUNTER.findall(self._list_nft_rules()))) if self._cut or self._loss else 0
        self._cut.clear()
        self._loss.clear()
        self._apply_rules()
        return dropped + self._stop_relay()

    def close(self) -> None:
        """Kills the relay process, regardless of the state of the network."""
        if self._relay is not None:
            self._relay.kill()
            self._relay.wait(RELAY_TIMEOUT_S)
            self._relay = None

    def _apply_rules(self) -> None:
        rules = [f"{_format_nft_match(link)} counter drop" for link in sorted(self._cut)]
        rules += [
            f"{_format_nft_match(link)} numgen random mod 100 < {percent} counter drop"
            for link, percent in sorted(self._loss.items())
        ]
        lines = ["table bridge faults", "delete table bridge faults"]
        if rules:
            lines += [
                "table bridge faults {",
                "chain forward {",
                "type filter hook forward priority 0",
                *rules,
                "}",
                "}",
            ]
        self._run_nft("\n".join(lines) + "\n")

    def _stop_relay(self) -> int:
        if self._relay is None:
            return 0
        self._run_nft("delete table netdev delay\n")
        time.sleep(self._longest_delay_s)  # let the relay deliver its queued packets; there is no event to wait for
        relay, self._relay = self._relay, None
        relay.send_signal(signal.SIGTERM)
        out, _ = relay.communicate(timeout=RELAY_TIMEOUT_S)
        stats = json.loads(out)
        return int(stats["packets"])

    def _run_nft(self, script: str) -> None:
        run_command(*self._lab.bridge_prefix, "nft", "-f", "-", stdin=script)

    def _list_nft_rules(self) -> str:
        return run_command(*self._lab.bridge_prefix, "nft", "list", "table", "bridge", "faults")

    def _run_ip(self, *arguments: str) -> None:
        run_command("ip", "-netns", self._lab.bridge_namespace, *arguments)


def _format_nft_match(link: Link) -> str:
    return f"ip saddr {node_address(link[0])} ip daddr {node_address(link[1])}"
