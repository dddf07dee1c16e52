"""Mutants of the gateway's data plane (`rocinante agent conntrack --services`)."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, mutant


def _mutant(name: str, module: str, old: str, new: str, test: str) -> Mutant:
    return mutant(
        name,
        "a rule of the gateway's data plane",
        (f"agents/gateway/{module}.py", old, new),
        script=f"tests/unit/agents/gateway/test_balancing.py::{test}",
    )


GATEWAY_BALANCING: Final = (
    _mutant("the gateway's buckets ignore weights", "buckets", " / weight, ", ", ", "test_buckets_follow_the_weights"),
    _mutant(
        "the gateway's count includes closed connections",
        "entry_tally",
        " if entry.tcp_state not in CLOSED_STATES]",
        "]",
        "test_count_includes_only_open_balanced_connections",
    ),
    _mutant(
        "the gateway's count includes a standby's copies",
        "data_plane",
        "if self._gateway.carries_traffic(frontend.address.address)",
        "if True",
        "test_copies_count_only_after_the_takeover",
    ),
    _mutant(
        "the gateway's count is known before a takeover ends",
        "data_plane",
        "if served and self._gateway.is_taking_over:",
        "if False:",
        "test_copies_count_only_after_the_takeover",
    ),
    _mutant(
        "the gateway's resets also come from a standby",
        "data_plane",
        " if entry.destination in served",
        "",
        "test_standby_cuts_its_copies_without_resets",
    ),
    _mutant(
        "the gateway's cut ends the extra ports of a usable host",
        "data_plane",
        " and service.identify_backend(frontend, target) in backends",
        "",
        "test_extra_port_is_not_cut_while_its_host_has_a_usable_backend",
    ),
    _mutant(
        "the gateway's restored table leaves early clients without a backend",
        "data_plane",
        "            self._swept = frozenset()",
        "            pass",
        "test_unbalanced_entries_are_deleted_whenever_rules_were_missing",
    ),
    _mutant(
        "the gateway's new rules break the connections of a local server",
        "data_plane",
        " and not (entry.protocol == TCP and entry.status & SEEN_REPLY)",
        "",
        "test_unbalanced_entries_are_deleted_whenever_rules_were_missing",
    ),
    _mutant(
        "the gateway's dump filters by IPv6 address",
        "entry_filter",
        "item if family == socket.AF_INET else",
        "item if family else",
        "test_kernel_filter_has_common_fields_and_no_ipv6_address",
    ),
)
