"""A replicated NAT table: connections keep their translations when the other gateway of a pair takes over.

The first packet of a connection is forwarded once a majority of the nodes has stored its translation. Later packets are
translated from the local mirror.

    echo '10.0.0.9:5353 192.0.2.1:443' | python nat.py
"""

import random
import sys

from rocinante.client import Client
from rocinante.flows import FlowRecord

OUTSIDE = "203.0.113.1"
client = Client()
table = client.flows.mirror()


def translate(source: str, destination: str) -> str:
    """Returns the translated source endpoint of a connection, allocating a public port if it has none."""
    flow = f"tcp {source} > {destination}"
    known = table.get(flow)
    if known is not None and known.record.reply is not None:
        return f"{OUTSIDE}:{known.record.reply.destination_port}"
    while True:
        seen = f"{OUTSIDE}:{random.randint(1024, 65535)}"
        answers = f"tcp {destination} > {seen}"
        if answers not in table:
            break
    # The second record matches the server's replies and prevents the port from being allocated twice.
    ways = ((flow, answers), (answers, flow))
    written = client.flows.put([FlowRecord(way, tcp_state="ESTABLISHED", reply=back) for way, back in ways])
    table.wait(written)  # so that the next packet finds the translation in the mirror
    return seen


for line in sys.stdin:
    print(translate(*line.split()), flush=True)
