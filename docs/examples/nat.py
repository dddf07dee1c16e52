"""A replicated NAT table: connections keep their translations when the other gateway of a pair takes over.

The first packet of a connection is forwarded once a majority of the nodes has stored its translation. Later packets are
translated from the local mirror.

    echo '10.0.0.9:5353 192.0.2.1:443' | python nat.py
"""

import random
import sys

from rocinante.client import Client
from rocinante.flows import FlowRecord

PUBLIC_IP = "203.0.113.1"
client = Client()
table = client.flows.mirror()


def translate(source: str, destination: str) -> str:
    """Returns the translated source endpoint of a connection, allocating a public port if it has none."""
    flow = f"tcp {source} > {destination}"
    entry = table.get(flow)
    if entry is not None and entry.record.reply is not None:
        return f"{PUBLIC_IP}:{entry.record.reply.destination_port}"
    while True:
        translated = f"{PUBLIC_IP}:{random.randint(1024, 65535)}"
        reply_flow = f"tcp {destination} > {translated}"
        if reply_flow not in table:
            break
    # The second record matches the server's replies and prevents the port from being allocated twice.
    pairs = ((flow, reply_flow), (reply_flow, flow))
    result = client.flows.put([FlowRecord(original, tcp_state="ESTABLISHED", reply=reply) for original, reply in pairs])
    table.wait(result)  # so that the next packet finds the translation in the mirror
    return translated


for line in sys.stdin:
    print(translate(*line.split()), flush=True)
