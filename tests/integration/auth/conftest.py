from __future__ import annotations

from tests.integration.grpc.conftest import lean, node, serve
from tests.integration.rest.conftest import rest

__all__ = ["lean", "node", "rest", "serve"]
