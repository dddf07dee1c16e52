"""The Python client part of `smoke.py`. It exercises every dependency of the client package."""

import asyncio
import sys

from rocinante.client import Client, aio
from rocinante.client.rest import RestClient
from rocinante.flows import FlowRecord, FlowTuple


def main(endpoint: str, url: str, cacert: str, cert: str, key: str) -> None:
    flows = [FlowTuple.from_text("tcp", f"192.0.2.1:{port}", "198.51.100.7:443") for port in range(1, 501)]
    with Client(endpoint, cacert=cacert, cert=cert, key=key, timeout_s=120) as client:
        client.kv.put("smoke/leased", "1", ttl=1_000)
        client.flows.put([FlowRecord(flow, backend="10.0.0.5:8443") for flow in flows])
        assert len(list(client.flows.list())) == len(flows)
        with client.kv.mirror("smoke/") as mirror:
            assert len(mirror) == 1

    with RestClient(url, cacert=cacert, cert=cert, key=key, timeout_s=120) as rest:
        rest.kv.put("smoke/rest", "2")
        entry = rest.flows.get(flows[-1])
        assert entry is not None
        assert str(entry.record.backend) == "10.0.0.5:8443"

    async def read() -> None:
        async with aio.Client(endpoint, cacert=cacert, cert=cert, key=key, timeout_s=120) as client:
            item = await client.kv.get("smoke/rest")
            assert item is not None
            assert item.value == b"2"

    asyncio.run(read())


if __name__ == "__main__":
    main(*sys.argv[1:])
