"""All tests of the wire run with both libraries for HTTP/2."""

from __future__ import annotations

import pytest

from rocinante.net import http2


@pytest.fixture(autouse=True, params=[http2.QUICK, http2.PLAIN])
def library(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setattr(http2, "library", request.param)
    return str(request.param)
