"""Tests that explicit TLS file arguments override the environment variables."""

from pathlib import Path

import pytest

from rocinante.cli.common import error_hint
from rocinante.errors import InvalidArgument, Unauthenticated
from rocinante.net.server import TLS_REQUIRED_MESSAGE
from rocinante.net.tls import CA_CERT_ENV_VAR, CERT_ENV_VAR, KEY_ENV_VAR, TlsFiles, resolve_client_tls_files

CASES = {
    "nothing": ((None, None, None), ("a", "c", "k")),
    "CA": (("A", None, None), ("A", "c", "k")),
    "certificate": ((None, "C", "K"), ("a", "C", "K")),
    "all": (("A", "C", "K"), ("A", "C", "K")),
}


@pytest.mark.parametrize(("arguments", "expected"), CASES.values(), ids=CASES)
def test_omitted_files_default_to_environment(
    arguments: tuple[str | None, ...], expected: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in zip((CA_CERT_ENV_VAR, CERT_ENV_VAR, KEY_ENV_VAR), "ack", strict=True):
        monkeypatch.setenv(name, value)
    assert resolve_client_tls_files(*arguments) == TlsFiles(*map(Path, expected))
    with pytest.raises(InvalidArgument, match="must be specified together"):
        resolve_client_tls_files(None, "C", None)


def test_tls_required_error_does_not_suggest_access_token() -> None:
    assert error_hint(Unauthenticated(TLS_REQUIRED_MESSAGE)) == ""
    assert "--token-file" in error_hint(Unauthenticated("no token was presented"))
