"""Custom schemathesis checks for `test_openapi.py`: each 503 response is well-formed, and a second node passes all
checks too.

The OpenAPI document defines 503 as a temporary failure. Such a response must have a retryable code and an explanation,
and must not contradict itself. schemathesis itself reports every other 5xx status."""

import os
from typing import Any

import schemathesis
from schemathesis import Case, CheckContext, HookContext, Response

from tests.fuzz.runs import SECOND_NODE_ENV_VAR

RETRYABLE_CODES = {"UNAVAILABLE", "DEADLINE_EXCEEDED"}
HEALTH_PATHS = ("/readyz", "/livez")
"""OPTIONS requests are health checks too, on any path."""
WAIT_MS = 20


@schemathesis.check
def valid_503_response(ctx: CheckContext, response: Response, case: Case[Any]) -> None:
    if response.status_code != 503:
        return
    # Plain text: at least one line must name a failed check.
    if case.path in HEALTH_PATHS or case.method.upper() == "OPTIONS":
        assert "[-]" in response.text, f"the response names no failed check: {response.text!r}"
        return
    if case.path == "/health":
        assert response.json()["health"] == "false"
        return
    if case.path.startswith("/v3/"):  # The format of etcd's gateway, with numeric gRPC codes.
        failure = response.json()
        assert failure["code"] in (4, 14), f"the error is not retryable: {failure}"
        assert len(failure["message"]) > 10, f"the error has no explanation: {failure}"
        assert response.headers.get("retry-after"), "the Retry-After header is missing"
        return
    error = response.json()["error"]
    assert error["code"] in RETRYABLE_CODES, f"the error code {error['code']} is not retryable"
    assert len(error["message"]) > 10, f"the error has no explanation: {error}"
    assert not (error.get("leader") and "no leader" in error["message"]), (
        f"the error names a leader but reports that there is none: {error}"
    )
    assert response.headers.get("retry-after"), "the Retry-After header is missing"


@schemathesis.check
def second_node_passes_checks(ctx: CheckContext, response: Response, case: Case[Any]) -> None:
    if url := os.environ.get(SECOND_NODE_ENV_VAR):
        copied_case = case.derive()
        copied_case.validate_response(copied_case.call(url, timeout=60), excluded_checks=[second_node_passes_checks])


@schemathesis.hook
def before_call(context: HookContext, case: Case[Any], kwargs: dict[str, Any]) -> None:
    """Shortens a valid timeout for `/v1/applied`, to avoid waiting for a log index that is never reached."""
    if case.path == "/v1/applied":
        timeout_text = str(case.query.get("timeout_ms", "5000"))
        if timeout_text.isdecimal() and WAIT_MS < int(timeout_text) <= 60_000:
            case.query["timeout_ms"] = WAIT_MS
