"""Tests that `rocinante status` sends only requests for which its token has the permission."""

import pytest
from typer.testing import CliRunner

from rocinante.cli.main import app
from rocinante.client.backends.api import BackendClient
from tests.integration.auth.principals import TOKENS, make_policy_store


@pytest.mark.parametrize(
    ("caller", "lists_backends"), [("scraper", False), ("writes zone 7", False), ("reads flows", True)]
)
def test_status_check_is_never_denied(node, serve, monkeypatch, caller, lists_backends):
    store = make_policy_store()
    server = serve(node, policy_store=store)
    calls, list_backends = [], BackendClient.list
    monkeypatch.setattr(
        BackendClient, "list", lambda *arguments, **options: calls.append(1) or list_backends(*arguments, **options)
    )
    monkeypatch.setenv("ROCINANTE_TOKEN", TOKENS[caller])
    result = CliRunner().invoke(app, ["status", "--check", "-o", "json", "-c", f"127.0.0.1:{server.port}"])
    assert '"answered": true' in result.stdout, result.output
    assert store.denied == 0
    assert bool(calls) == lists_backends
