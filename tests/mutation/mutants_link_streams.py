"""Mutants that remove the rules of docs/internals/links.md which the two ends of a stream enforce."""

from typing import Final

from tests.mutation.mutant import rule_mutant

_SOURCE: Final = "server/api/grpc/link_source.py"
_STREAM: Final = "server/datacenter_links/import_stream.py"
_TESTS: Final = "tests/integration/links/test_stream_rules.py"

LINK_STREAMS: Final = (
    rule_mutant(
        "S1",
        "a source sends a full sync to a replica that it does not cover",
        (_SOURCE, "return is_ahead or not self._incarnation", "return not self._incarnation"),
        test=f"{_TESTS}::test_source_sends_no_full_sync_to_replica_that_it_does_not_cover",
    ),
    rule_mutant(
        "S1",
        "recovered flows are sent as new writes",
        ("server/api/grpc/link_source_changes.py", "if new_writes_only:", "if False:"),
        test=f"{_TESTS}::test_flows_recovered_from_older_replica_are_not_sent_as_new_writes",
    ),
    rule_mutant(
        "S2",
        "a subscriber with a rewound log imports before it has recovered",
        ("server/datacenter_links/subscriber.py", "if not state.covers_replica(replica) and (", "if False and ("),
        test=f"{_TESTS}::test_subscriber_with_rewound_log_imports_nothing",
    ),
    rule_mutant(
        "S3",
        "a hub replaces a replica with an older one",
        (_SOURCE, "            self._check_relayed_replica()\n", "            pass\n"),
        test=f"{_TESTS}::test_hub_sends_no_full_sync_of_replica_older_than_the_subscribers",
    ),
    rule_mutant(
        "S3",
        "a holder returns a replica that has not been swept",
        (_SOURCE, "if self._role is SourceRole.HOLDER and self._state", "if False and self._state"),
        test=f"{_TESTS}::test_holder_does_not_return_replica_before_its_sweep",
    ),
    rule_mutant(
        "S4",
        "changes are replayed over a partial sync",
        (_SOURCE, " or position.partly:", ":"),
        test=f"{_TESTS}::test_source_selects_cheapest_mode_that_is_correct_for_the_position",
    ),
    rule_mutant(
        "S4",
        "a position from an unknown epoch is accepted",
        (_SOURCE, "not self._log_contains_position(position.epoch, position.index)", "False"),
        test=f"{_TESTS}::test_source_selects_cheapest_mode_that_is_correct_for_the_position",
    ),
    rule_mutant(
        "S5",
        "the replica's clock passes writes that have not arrived",
        ("server/datacenter_links/progress.py", "if response.since_ms else", "if False else"),
        test=f"{_TESTS}::test_replica_clock_stays_before_the_oldest_write_that_has_not_arrived",
    ),
    rule_mutant(
        "S5",
        "the replica's clock advances during a sync",
        (_STREAM, "if next_position.is_syncing and not self._is_new_origin:", "if False:"),
        test="tests/integration/links/test_replica_fetcher.py::test_sync_after_outage_expires_neither_stick_entries_nor_flows",
    ),
    rule_mutant(
        "D1",
        "a source serves a request for another datacenter",
        ("server/api/grpc/datacenter_link.py", "if intended and intended != status.datacenter:", "if False:"),
        test=f"{_TESTS}::test_source_rejects_requests_that_are_meant_for_another_datacenter",
    ),
    rule_mutant(
        "D1",
        "a subscriber accepts another datacenter",
        (_STREAM, "if name != self.source.name:", "if False:"),
        test=f"{_TESTS}::test_subscriber_rejects_response_of_another_datacenter",
    ),
    rule_mutant(
        "D2",
        "a second cluster with the same identity is not reported",
        ("server/datacenter_links/subscriber_registry.py", "self.is_duplicate = True", "pass"),
        test=f"{_TESTS}::test_duplicate_is_reported_only_if_two_incarnations_stay_active",
    ),
)
