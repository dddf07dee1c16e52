"""Mutants that remove one rule about the protocols of backends, or about a proxy's stale files."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, agent_mutant

_TLS: Final = "agents/services/backend_tls.py"
_CHECK: Final = "agents/services/health_check.py"
_HTTP2: Final = "agents/services/check_http2.py"
_REPORT: Final = "backends/report.py"
_STALE: Final = "agents/affinity/stale_files.py"
_IDENTITY: Final = "agents/affinity/proxy_identity.py"


def _define(test: str, *rules: tuple[str, str, str, str]) -> list[Mutant]:
    """Defines the mutants that one unit test detects. A rule is a name, a file, the old and the new text."""
    file_name, _, test_name = test.partition("::")
    script = f"tests/unit/agents/affinity/test_{file_name}.py::test_{test_name}"
    return [
        agent_mutant("affinity", f"protocols: {name}", "docs/services.md", (file, old, new), script=script)
        for name, file, old, new in rules
    ]


PROTOCOLS: Final = (
    *_define(
        "protocol_checks::wrong_certificate_fails_with_its_cause",
        ("no certificate is verified", _TLS, "    if certificates:", "    if False:"),
    ),
    *_define(
        "protocol_checks::unusable_ca_moves_no_session_and_vouches_for_no_backend",
        ("a host without its CA vouches", _REPORT, "bool(pool.ca_digest) or", "True or"),
    ),
    *_define(
        "protocol_checks::checks_keep_verifying_after_the_ca_file_is_lost",
        ("a lost CA file ends verification", _TLS, "if self._trust is None or", "if True or"),
    ),
    *_define(
        "protocol_checks::checks_that_differ_in_protocol_or_tls_are_not_shared",
        (
            "hosts with other CAs share checks",
            _REPORT,
            "check.tls.server_name, pool.ca_digest",
            "check.tls.server_name",
        ),
    ),
    *_define(
        "protocol_checks::delay_of_the_agent_between_two_turns_of_a_handshake_is_no_failure",
        (
            "the agent's delay fails a handshake",
            _CHECK,
            "                    deadline_s = time",
            "                    deadline_s = deadline_s or time",
        ),
    ),
    *_define(
        "protocol_checks::grpc_check_calls_the_health_service_if_there_is_one",
        ("a gRPC server needs a health service", _HTTP2, "if code in _WITHOUT_OPINION", "if False"),
    ),
    *_define(
        "protocol_checks::http2_server_may_announce_its_last_request",
        ("a graceful GOAWAY fails a check", _HTTP2, "[] if is_graceful", "[] if False"),
    ),
    *_define(
        "stale_files::sender_is_identified_only_by_what_no_client_sets",
        ("Caddy's client sets the fingerprint", _IDENTITY, "    if forwards_headers:", "    if False:"),
        ("a client's query is a fingerprint", _IDENTITY, 'request.path.count("/") != 2', "False"),
    ),
    *_define(
        "stale_files::mismatch_is_reported_until_current_files_replace_the_stale_ones",
        ("silence counts as a reload", _STALE, "elif self._has_current_request and now_s", "elif now_s"),
    ),
    *_define(
        "stale_files::current_proxy_does_not_hide_a_stale_one",
        ("a current proxy hides a stale one", _STALE, "2 * (now_s - mismatch.seen_s)", "0"),
    ),
    *_define(
        "stale_files::files_without_fingerprint_are_stale_only_if_they_cannot_work",
        ("all files of 0.7.0 are stale", _STALE, "return not fingerprint and", "return False and"),
        ("another key header goes unnoticed", _STALE, "elif sender.key_header not in", "elif b'' not in"),
    ),
    *_define(
        "stale_files::invented_keys_alone_raise_no_report",
        ("invented keys raise a report", _STALE, "if sender.cannot_observe or", "if True or"),
    ),
    *_define(
        "stale_files::service_that_became_learned_expects_an_observation_across_restarts",
        ("a restart forgets a change of kind", _STALE, "self._learning = saved", "self._learning = None"),
    ),
    *_define(
        "stale_files::missing_service_is_reported_until_it_is_added_or_no_longer_requested",
        ("an added service stays missing", _STALE, "if name in services or", "if"),
    ),
)
