"""Tests that a node replicates from other datacenters while it is the leader, and again each time it regains
leadership."""

import asyncio
from dataclasses import replace
from typing import Any

from rocinante.server.datacenter_links import LinkDialer, LinkManager
from tests.integration.links.sample_config import CONFIG, SOURCE
from tests.support.local_node import LocalNode


async def dial_unresponsive(_endpoint: str, **_options: object) -> Any:
    await asyncio.Event().wait()


async def track_subscriber_across_leadership(node: LocalNode) -> list[bool]:
    """Toggles leadership and returns whether a subscriber is running after each change."""
    manager = LinkManager(node, replace(CONFIG, datacenters=(SOURCE,)), LinkDialer(dial=dial_unresponsive), dict)
    manager.start(asyncio.get_running_loop())
    is_running = []
    for is_leader in (False, True, False, True):
        manager.update_leadership(is_leader=is_leader)
        await asyncio.sleep(0.01)
        is_running.append("link-dc2" in {task.get_name() for task in asyncio.all_tasks()})
    manager.stop()
    return is_running


def test_replication_client_runs_only_on_leader() -> None:
    with LocalNode() as node:
        assert asyncio.run(track_subscriber_across_leadership(node)) == [False, True, False, True]
