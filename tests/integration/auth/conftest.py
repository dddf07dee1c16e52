from tests.integration.grpc.fixtures import lean, node, serve
from tests.integration.rest.harness import rest

__all__ = ["lean", "node", "rest", "serve"]
