"""The asyncio client.

    async with Client("127.0.0.1:35001") as client:
        await client.kv.put("greeting", "hello")
        async with client.flows.mirror() as mirror:
            print(mirror.get(flow))

It runs the code of `rocinante.client.Client` (see bridge.py), and has the same APIs, names, arguments, guarantees and
errors. Its coroutines never block the event loop. A canceled call stops immediately; a canceled write may or may not be
applied, but is applied at most once. Canceling a step of a watch or list iteration loses nothing: the next step returns
the item."""

from rocinante.client.aio.client import Client
from rocinante.client.aio.kv import KeyMirror, KvWatch, Txn
lazy from rocinante.client.aio.backends import BackendTracker
lazy from rocinante.client.aio.flows import FlowAffinity, FlowMirror, FlowWatch, FlowWriter
lazy from rocinante.client.aio.stick_tables import StickWatch

__all__ = [
    "BackendTracker",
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
