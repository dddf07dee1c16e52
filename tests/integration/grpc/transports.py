"""Both ways to carry gRPC: the tests of this folder run on the one that is the default, those marked `either_transport`
on gRPC's own library too. `ROCINANTE_TEST_TRANSPORT=grpcio` runs all of them on that."""

from __future__ import annotations

import os
from typing import Final

import pytest

FALLBACK: Final = os.environ.get("ROCINANTE_TEST_TRANSPORT") == "grpcio"

either_transport: Final = pytest.mark.parametrize("lean", [True, False], ids=["lean", "grpcio"], indirect=True)
