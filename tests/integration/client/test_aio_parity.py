"""Reruns the blocking client's tests of calls, watches, writers and mirrors against the asyncio client."""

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
from tests.integration.client.servers import InProcessCluster

pytestmark = pytest.mark.slow

EXCLUDED_TESTS: Final = {
    "test_writer_backs_off_from_busy_cluster": "inspects the writer thread, which both clients share",
    "test_writer_reopens_evicted_session": "inspects the writer thread, which both clients share",
    "test_concurrent_threads_share_writers": "specific to threads",
    "test_flow_watch_resumes_in_middle_of_multi_response_write": "slow, and both clients share the code",
    "test_flow_mirror_matches_cluster_table_after_each_write": "slow, and both clients share the code",
    "test_flow_mirror_applies_multi_response_write_atomically": "slow, and both clients share the code",
}


@pytest.fixture
def client(single_node: InProcessCluster) -> Iterator[Client]:
    with blocking_client(single_node.endpoints) as client:
        yield client


def import_tests(*modules: ModuleType) -> None:
    """Adds to this module all tests of `modules` that use the `client` or `mirror` fixture."""
    for module in modules:
        for name, member in vars(module).items():
            is_test = name.startswith("test_") and inspect.isfunction(member) and member.__module__ == module.__name__
            if (
                is_test
                and name not in EXCLUDED_TESTS
                and {"client", "mirror"} & set(inspect.signature(member).parameters)
            ):
                globals()[f"{name}_of_{module.__name__.removeprefix('tests.integration.client.test_')}"] = member


import_tests(test_kv, test_kv_watch, flow_watch, flow_writer, test_flow_mirror, test_key_mirror)
mirror = test_flow_mirror.mirror
