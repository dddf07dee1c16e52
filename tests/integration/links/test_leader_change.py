"""Tests that a node replicates from other datacenters while it is the leader, and again each time it regains
leadership."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any

from rocinante.server.links import Dialer, Links
from tests.integration.links.sample_config import CONFIG, SOURCE
from tests.support.local_node import LocalNode


async def unanswered(_endpoint: str, **_options: object) -> Any:
    await asyncio.Event().wait()


async def pulls(node: LocalNode) -> list[bool]:
    """Toggles leadership and returns whether a puller is running after each change."""
    links = Links(node, replace(CONFIG, datacenters=(SOURCE,)), Dialer(dial=unanswered), dict)
    links.start(asyncio.get_running_loop())
    found = []
    for leads in (False, True, False, True):
        links.beat(leads=leads)
        await asyncio.sleep(0.01)
        found.append("link-dc2" in {task.get_name() for task in asyncio.all_tasks()})
    links.stop()
    return found


def test_the_link_comes_back_with_leadership() -> None:
    with LocalNode() as node:
        assert asyncio.run(pulls(node)) == [False, True, False, True]
