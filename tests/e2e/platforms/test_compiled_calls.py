"""Runs the script of `make wheel-test` on the checkout, so that CI notices a C function that it does not cover."""

from __future__ import annotations

import json
import sys

import pytest

from tests.e2e.platforms.compiled_calls import exported_names
from tests.e2e.platforms.environments import PLATFORMS_DIR, run_isolated
from tests.support.native_backends import require_c_extension
from tests.support.tools import ROOT


@pytest.mark.slow
def test_script_calls_every_exported_function():
    require_c_extension()
    digests = json.loads(run_isolated(sys.executable, PLATFORMS_DIR / "compiled_calls.py", PYTHONPATH=str(ROOT)))
    assert set(digests) == exported_names()
