"""Prints the number of flows per backend and the busiest flows, once per second.

Example: python dashboard.py"""

import time

from rocinante.client import Client

with Client() as client, client.flows.mirror() as flows:
    while True:
        counts = flows.count(by_backend=True)
        print(f"\n{counts.flows} flows, {flows.age_s:.1f} s ago")
        for count in counts.counts[:5]:
            print(f"{count.flows:8} to {count.backend or count.backend_name or 'no backend'}")
        for flow in flows.first("bytes", limit=5):
            total_bytes = flow.record.bytes_original + flow.record.bytes_reply
            print(f"{total_bytes:12} bytes  {flow.record.original}")
        time.sleep(1)
