"""Mutants that remove the rules by which a busy conntrack agent saves work, and catches up."""

from typing import Final

from tests.mutation.mutants_gateways import define_mutants

_AGENT: Final = "agents/conntrack"
_SCAN_TESTS: Final = "tests/sim/conntrack/test_lookup_scans.py"
_YOUNG_TESTS: Final = "tests/unit/agents/conntrack/test_young_flows.py"

GATEWAY_LOAD: Final = (
    *define_mutants(
        *("load", f"{_AGENT}/table_scanner.py", _SCAN_TESTS),
        (
            "closed entries are dumped in every scan",
            *("self._started_s + pause_s if", "self._started_s if"),
            "dumps_are_rarer_the_more_closed_entries_there_are",
        ),
        (
            "open entries are always looked up",
            *(">= self.dump.skipped_count", "< 0"),
            "table_of_mostly_open_entries_is_dumped",
        ),
        ("lost events cause no dump", "if table.needs_dump or ", "if ", "lost_events_cause_a_dump"),
        (
            "the balancer gets no dump",
            *("(observer is not None and observer.needs_dump) or ", ""),
            "balancer_gets_dumps_while_it_needs_them",
        ),
        (
            "young flows are not counted",
            *("lists_young=observer is not None", "lists_young=False"),
            "balancer_counts_all_open_flows_without_a_dump",
        ),
    ),
    *define_mutants(
        *("load", f"{_AGENT}/lookup_scan.py", _SCAN_TESTS),
        ("streams are not looked up", "[*keys, *exchanges]", "exchanges", "udp_stream_is_renewed_without_a_dump"),
        (
            "exchanges are not looked up",
            *("[*keys, *exchanges]", "keys"),
            "exchange_is_looked_up_once_and_written_once",
        ),
    ),
    *define_mutants(
        *("load", f"{_AGENT}/traffic.py", _SCAN_TESTS),
        (
            "a takeover causes no dump",
            *("self._table.needs_dump = True", "pass"),
            "takeover_finds_a_young_copy_that_has_vanished",
        ),
    ),
    *define_mutants(
        *("load", f"{_AGENT}/sharing_policy.py", _SCAN_TESTS),
        (
            "an agent that is behind writes closed connections",
            *("if is_behind and self.event_pause_s and", "if False and"),
            "agent_that_is_behind_skips_the_connections_that_have_closed",
        ),
    ),
    *define_mutants(
        *("load", f"{_AGENT}/write_queue.py", _YOUNG_TESTS),
        (
            "open connections wait behind closed ones",
            *("sorted(waiting, key=self._rank)", "waiting"),
            "open_connections_are_written_before_closed_ones_and_a_flood",
        ),
        (
            "a failed write of a young flow is lost",
            *("self.dirty.setdefault(flow, current)", "pass"),
            "failed_write_of_a_young_flow_is_repeated",
        ),
    ),
    *define_mutants(
        *("load", f"{_AGENT}/installer.py", "tests/unit/agents/conntrack/test_installer.py"),
        (
            "an ended connection keeps its port",
            *("return not has_ended and ", "return "),
            "ended_connection_gives_up_its_translated_port",
        ),
    ),
)
