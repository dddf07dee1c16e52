"""Divides the seeds of a randomized test between CI and the release gate."""

import pytest


def list_seeds(count, *, in_ci):
    """Returns the parameters 0 to `count` - 1. Only `make regression-seeds` runs those from `in_ci` on."""
    return [pytest.param(seed, marks=[pytest.mark.extended] * (seed >= in_ci)) for seed in range(count)]
