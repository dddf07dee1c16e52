"""Combines the rows of a table with the kinds of balancer."""

import pytest

from tests.sim.affinity.balancers.hosts import KINDS


def pair_with_kinds(rows):
    """Returns all combinations. CI runs one for each row, and `make regression-seeds` the others."""
    return [
        pytest.param(row, kind, marks=() if column == index % len(KINDS) else pytest.mark.extended)
        for index, row in enumerate(rows)
        for column, kind in enumerate(KINDS)
    ]
