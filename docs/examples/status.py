"""Publishes the status of an instance, and prints that of all instances: python status.py NAME"""

import contextlib
import sys
import time

from rocinante import client, errors

with client.Client() as cluster, cluster.kv.mirror("status/", timeout_s=0) as instances:
    while True:
        with contextlib.suppress(errors.Unavailable, errors.OutcomeUnknown):
            cluster.kv.put(f"status/{sys.argv[1]}", "ready", ttl=6)
        print({item.key.decode(): item.value.decode() for item in instances}, flush=True)
        time.sleep(2)
