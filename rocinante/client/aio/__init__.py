"""The client for asyncio.

    async with Client("127.0.0.1:35001") as client:
        await client.kv.put("greeting", "hello")
        async with client.flows.mirror() as mirror:
            print(mirror.get(flow))

Contract: that of `rocinante.client.Client`, whose code it runs (bridge.py): the same parts, names, arguments, promises
and errors. Its coroutines never block the event loop. A cancelled call ends at once; a write may or may not be carried
out then, once at most. A cancelled step of a watch or a list loses nothing: the next step has the item.
"""

from __future__ import annotations

from rocinante.client.aio.bridge import FlowWatch, KvWatch, StickWatch
from rocinante.client.aio.client import Client, FlowAffinity, FlowMirror, FlowWriter, KeyMirror, Txn

__all__ = [
    "Client",
    "FlowAffinity",
    "FlowMirror",
    "FlowWatch",
    "FlowWriter",
    "KeyMirror",
    "KvWatch",
    "StickWatch",
    "Txn",
]
