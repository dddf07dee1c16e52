"""Runs every network test with both HTTP/2 libraries."""

import pytest

from rocinante.net import http2


@pytest.fixture(autouse=True, params=[http2.NGH2_LIBRARY, http2.H2_LIBRARY])
def library(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setattr(http2, "library", request.param)
    return str(request.param)
