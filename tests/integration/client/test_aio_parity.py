"""The asyncio client passes the tests of the other one that wait in different ways: for calls, watches, writers and
mirrors."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from types import ModuleType
from typing import Final

import pytest

from rocinante.client import Client
from tests.integration.client import test_flow_mirror, test_key_mirror, test_kv, test_kv_watch
from tests.integration.client import test_flow_watch as flow_watch
from tests.integration.client import test_flow_writer as flow_writer
from tests.integration.client.aio_adapter import blocking_client
from tests.integration.client.servers import Cluster

LEFT_OUT: Final = {
    "test_a_busy_cluster_slows_it_down_and_fails_nothing": "looks into the writer, whose thread is the same",
    "test_a_session_that_the_cluster_forgot_is_opened_again": "the same",
    "test_many_threads_and_many_writers_on_one_client": "about threads",
    "test_a_watch_that_is_cut_within_a_change_goes_on_from_there": "takes long, and the code is the same",
    "test_it_is_equal_to_the_table_at_each_index": "the same",
    "test_an_entry_that_comes_in_parts_is_taken_as_a_whole": "the same",
}


@pytest.fixture
def client(one: Cluster) -> Iterator[Client]:
    with blocking_client(one.endpoints) as client:
        yield client


def borrow(*modules: ModuleType) -> None:
    """Their tests that use the fixture `client`."""
    for module in modules:
        for name, found in vars(module).items():
            is_test = name.startswith("test_") and inspect.isfunction(found) and found.__module__ == module.__name__
            if is_test and name not in LEFT_OUT and {"client", "mirror"} & set(inspect.signature(found).parameters):
                globals()[f"{name}_of_{module.__name__.removeprefix('tests.integration.client.test_')}"] = found


borrow(test_kv, test_kv_watch, flow_watch, flow_writer, test_flow_mirror, test_key_mirror)
mirror = test_flow_mirror.mirror
