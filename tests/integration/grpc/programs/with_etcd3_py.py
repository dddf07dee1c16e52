"""Exercises keys, a transaction, a lease, a watch and a lock with the `etcd3-py` package, which uses the JSON
gateway."""

import sys
import time

from etcd3 import Client

host, port = sys.argv[1].split(":")
client = Client(host, int(port), protocol="http")

client.put("/pyj/a", "1")
assert client.range("/pyj/a").kvs[0].value == b"1"
txn = client.Txn()
txn.compare(txn.key("/pyj/a").value == "1")
txn.success(txn.put("/pyj/b", "2"))
assert txn.commit().succeeded

with client.Lease(ttl=20) as lease:
    client.put("/pyj/leased", "x", lease=lease.ID)
    assert client.range("/pyj/leased").kvs[0].lease == lease.ID
assert not client.range("/pyj/leased").kvs

received = []
watcher = client.Watcher(key="/pyj/w", max_retries=3)
watcher.onEvent(lambda event: received.append((event.key, event.value)))
watcher.runDaemon()
deadline = time.monotonic() + 20
while not received and time.monotonic() < deadline:
    client.put("/pyj/w", "seen")
    time.sleep(0.1)
assert received[0] == (b"/pyj/w", b"seen")
watcher.stop()

with client.Lock("pyj", lock_ttl=20) as lock:
    assert lock
assert len(client.member_list().members) == int(sys.argv[2])
print("well")
