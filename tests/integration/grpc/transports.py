"""Selects the gRPC transport for the tests in this directory.

Tests use the default transport, and those marked `either_transport` also run on grpcio.
`ROCINANTE_TEST_TRANSPORT=grpcio` runs the remaining ones on grpcio, as `make test-grpcio` does."""

import os
from typing import Final

import pytest

USE_GRPCIO: Final = os.environ.get("ROCINANTE_TEST_TRANSPORT") == "grpcio"

either_transport: Final = pytest.mark.parametrize("lean", [True, False], ids=["lean", "grpcio"], indirect=True)
