"""Tests that health probes show the text of a problem only to callers that may read the node's status."""

from dataclasses import replace

import pytest

from rocinante.error_fragments import Alarm
from rocinante.net.tokens import bearer_header
from rocinante.server.interfaces import LinkState, LinkView
from tests.integration.auth.principals import ADMIN, make_policy_store
from tests.integration.rest.harness import serve_rest

DETAIL = "/private/detail"


@pytest.mark.parametrize(
    ("field", "alarm", "paths", "kind"),
    [
        ("", Alarm.CONFIGURATION_REFUSED, ["/readyz?verbose"], "configuration"),
        ("stall", Alarm.DISK_STALLED, ["/readyz", "/health"], "disk-stalled"),
        ("local_stall", Alarm.DISK_STALLED, ["/livez"], "disk-stalled"),
        ("tls_outage", Alarm.CERTIFICATE_EXPIRED, ["/readyz", "/health"], "certificate-expired"),
        ("not_ready_reason", Alarm.LOG_CONFLICT, ["/readyz", "/health"], "log-conflict"),
        ("", "an unknown alarm", ["/readyz?links"], "link from dc2"),
    ],
)
def test_probe_without_token_names_only_the_kind_of_problem(
    monkeypatch: pytest.MonkeyPatch, field: str, alarm: str, paths: list[str], kind: str
) -> None:
    with serve_rest(policy_store=make_policy_store()) as rest:
        text = alarm.describe(f": {DETAIL}") if isinstance(alarm, Alarm) else f"{alarm}: {DETAIL}"
        status = replace(rest.node.status(), alarms=(text,), **({field: text} if field else {}))
        monkeypatch.setattr(rest.node, "status", lambda: status)
        rest.node.links.link_views = (LinkView("dc2", "dc2", LinkState.DOWN, DETAIL),)
        for path in paths:
            full = rest.http.get(path, headers=bearer_header(ADMIN))
            assert DETAIL in full.text
            for headers in (
                {},
                bearer_header("a-wrong-token-0123456789"),
                {**bearer_header(ADMIN), "Host": "other.test"},
            ):
                response = rest.http.get(path, headers=headers)
                assert response.status_code == full.status_code
                assert kind in response.text
                assert DETAIL not in response.text
