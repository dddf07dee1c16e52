"""Tests that explicit TLS file arguments override the environment variables."""

from __future__ import annotations

from pathlib import Path

import pytest

from rocinante.cli.common import hint
from rocinante.errors import InvalidArgument, Unauthenticated
from rocinante.net.server import PLAIN_REFUSED
from rocinante.net.tls import AUTHORITY, CERTIFICATE, KEY, TlsFiles, own_files

CASES = {
    "nothing": ((None, None, None), ("a", "c", "k")),
    "CA": (("A", None, None), ("A", "c", "k")),
    "certificate": ((None, "C", "K"), ("a", "C", "K")),
    "all": (("A", "C", "K"), ("A", "C", "K")),
}


@pytest.mark.parametrize(("given", "expected"), CASES.values(), ids=CASES)
def test_what_is_not_given_is_the_environments(
    given: tuple[str | None, ...], expected: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in zip((AUTHORITY, CERTIFICATE, KEY), "ack", strict=True):
        monkeypatch.setenv(name, value)
    assert own_files(*given) == TlsFiles(*map(Path, expected))
    with pytest.raises(InvalidArgument, match="must be specified together"):
        own_files(None, "C", None)


def test_a_plain_client_is_not_asked_for_a_token() -> None:
    assert hint(Unauthenticated(PLAIN_REFUSED)) == ""
    assert "--token-file" in hint(Unauthenticated("no token was presented"))
