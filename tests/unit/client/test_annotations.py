"""Tests that tools such as `mock.create_autospec` can evaluate the annotations of the client's public API."""

import inspect
from importlib import import_module

import pytest


@pytest.mark.parametrize("name", ["rocinante.client", "rocinante.client.aio", "rocinante.client.types"])
def test_public_signatures_can_be_evaluated(name):
    module = import_module(name)
    classes = [value for value in map(module.__getattribute__, module.__all__) if inspect.isclass(value)]
    signatures = [
        inspect.signature(method) for cls in classes for _, method in inspect.getmembers(cls, inspect.isfunction)
    ]
    assert len(signatures) > len(classes)
