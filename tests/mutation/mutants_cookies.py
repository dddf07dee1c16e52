"""Mutants that remove one rule about issued cookies or a client's first requests."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, agent_mutant

_BROWSERS: Final = "agents/affinity/browsers.py"
_COOKIES: Final = "agents/affinity/cookies.py"
_GROUPS: Final = "agents/affinity/first_requests.py"
_ISSUED: Final = "agents/affinity/issued_cookies.py"
_ROUTING: Final = "agents/affinity/routing.py"
_WARNINGS: Final = "agents/affinity/cookie_warnings.py"


def _define(test: str, *rules: tuple[str, str, str, str]) -> list[Mutant]:
    """Defines the mutants that one unit test detects. A rule is a name, a file, the old and the new text."""
    file_name, _, test_name = test.partition("::")
    script = f"tests/unit/agents/affinity/test_{file_name}.py::test_{test_name}"
    return [
        agent_mutant("affinity", f"cookies: {name}", "docs/session-keys.md", (file, old, new), script=script)
        for name, file, old, new in rules
    ]


COOKIES: Final = (
    *_define(
        "issued_cookies::default_attributes_follow_tls",
        ("the default is Lax", _BROWSERS, "HttpOnly; SameSite=None", "HttpOnly; SameSite=Lax"),
        ("the local host implies TLS", _BROWSERS, " and not _LOCAL_HOST.fullmatch(host)", ""),
    ),
    *_define(
        "issued_cookies::withheld_cookie_is_suspected_only_in_cross_site_requests",
        ("Origin is ignored", _BROWSERS, 'if origin := headers.get(b"origin"):', 'if origin := b"":'),
        ("a link has Strict cookies", _BROWSERS, 'site == b"cross-site"', "False"),
    ),
    *_define(
        "issued_cookies::withheld_cookie_is_not_replaced_and_the_next_post_arrives",
        ("a withheld cookie is replaced", _ISSUED, "if may_withhold_cookie(config, request):", "if False:"),
        ("the spare keeps another key", _ISSUED, "self.spare_key != key or ", ""),
    ),
    *_define(
        "issued_cookies::session_that_starts_with_a_cross_site_post_keeps_its_backend",
        ("a key stays in the spare", _ISSUED, " or self.suffixes[key].endswith(_SPARE_SUFFIX)", ""),
    ),
    *_define(
        "issued_cookies::spare_stays_recent_for_chromium_without_tls",
        ("the fast path skips the spare", _ROUTING, " or not held.is_current(key, time.time())", ""),
    ),
    *_define(
        "issued_cookies::other_clients_get_only_one_cookie",
        ("every client gets a spare", _ISSUED, "if not needs_recent_copy(key):", "if False:"),
    ),
    *_define(
        "issued_cookies::two_services_share_a_cookie_name",
        ("another service's cookie is replaced", _ISSUED, "is_name_taken = True", "pass"),
    ),
    *_define(
        "issued_cookies::every_value_of_an_issued_cookie_is_tried",
        ("only the first value is tried", _ROUTING, "for key in keys:", "for key in keys[:1]:"),
    ),
    *_define(
        "issued_cookies::every_value_of_a_learned_cookie_is_tried",
        ("a route cookie stores a foreign key", _ROUTING, "if key == keys[-1]", "if key"),
    ),
    *_define(
        "issued_cookies::cookie_that_cannot_be_checked_is_not_replaced",
        ("an unchecked cookie is replaced", _ROUTING, "is_certain = False", "pass"),
    ),
    *_define(
        "issued_cookies::cookies_are_compatible_with_the_previous_release",
        ("a cookie of 0.7.0 is foreign", _COOKIES, " and value.startswith((_PREFIX, _COPY_PREFIX))", ""),
    ),
    *_define(
        "issued_cookies::moved_session_stays_after_its_record_expires",
        ("the fast path skips a reissue", _ROUTING, " or self._needs_reissue(key, backend)", ""),
        ("a drain ignores a reissued cookie", _ROUTING, "self._await_key(new_key, backend)", "pass"),
    ),
    *_define(
        "issued_cookies::session_that_moves_back_at_once_gets_a_third_key",
        ("a reissue repeats a key", _COOKIES, "self.issued_s + 1", "self.issued_s"),
    ),
    *_define(
        "issued_cookies::reissued_cookie_wins_over_its_predecessor_with_another_path",
        ("a superseded cookie counts", _ISSUED, " if is_marker(key) or not _is_superseded(key, suffixes)", ""),
    ),
    *_define(
        "issued_cookies::cookie_is_not_reissued_for_a_substitute_or_a_draining_backend",
        ("a substitute gets the session", _ROUTING, ".get(self._get_flow(key)) == backend", ""),
        (
            "a cookie names a draining backend",
            _ROUTING,
            "name, backend) and gets_new_sessions(",
            "name, backend) and (",
        ),
    ),
    *_define(
        "issued_cookies::key_above_the_size_limit_is_a_session_like_any_other",
        ("a long key is cut", _ROUTING, "sha256(key).digest()", "key[:SESSION_KEY_BYTES_MAX]"),
    ),
    *_define(
        "first_requests::parallel_requests_share_a_backend_but_no_cookie",
        ("a proxy's address separates requests", _GROUPS, '.partition(b",")[0]', ""),
        ("a group counts as one session", _ROUTING, "service.count_new_session(backend)", "pass"),
    ),
    *_define(
        "first_requests::group_ends_when_its_issued_cookie_returns",
        ("a group outlasts its cookie", _GROUPS, "not group.has_ended and ", ""),
    ),
    *_define(
        "first_requests::group_ends_after_a_short_time",
        ("a group never expires", _GROUPS, " and now_s < group.started_s + constants.FIRST_GROUP_S", ""),
    ),
    *_define(
        "first_requests::full_group_ends_so_that_a_load_test_is_spread",
        ("a group is unlimited", _GROUPS, " and group.size < size_max", ""),
    ),
    *_define(
        "first_requests::group_leaves_a_backend_that_drains_or_refuses",
        ("a group ignores a drain", _ROUTING, " and gets_new_sessions(service.pool, group.backend)", ""),
    ),
    *_define(
        "first_requests::agents_agree_on_seeds_that_never_repeat",
        ("a client's groups share a seed", _GROUPS, "latest.number + 1", "0"),
        ("agents never agree again", _GROUPS, " and _get_period(latest.started_s) == period", ""),
    ),
    *_define(
        "first_requests::memory_is_bounded_and_keeps_the_latest_groups",
        ("clients are never forgotten", _GROUPS, "self._by_client.popitem(last=False)", "pass"),
    ),
    *_define(
        "cookie_warnings::sound_settings_have_no_warning",
        ("different paths conflict", _WARNINGS, " and _get_scope(service) == _get_scope(other)", ""),
    ),
)
