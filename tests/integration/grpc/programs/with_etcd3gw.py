"""Exercises keys, a lease, a lock and a watch with the `etcd3gw` package, which uses the JSON gateway."""

import sys
import threading

from etcd3gw.client import Etcd3Client

host, port = sys.argv[1].split(":")
client = Etcd3Client(host=host, port=int(port), timeout=20)

assert len(client.members()) == int(sys.argv[2])
assert client.put("/gw/a", "1")
assert client.get("/gw/a") == [b"1"]
assert [value for value, _ in client.get_prefix("/gw/")] == [b"1"]
assert client.create("/gw/b", "1")
assert not client.create("/gw/b", "2")
assert client.replace("/gw/b", "1", "3")
assert client.get("/gw/b") == [b"3"]

lease = client.lease(ttl=20)
client.put("/gw/leased", "x", lease=lease)
assert lease.keys() == [b"/gw/leased"]
assert lease.refresh() == 20
assert lease.revoke()
assert client.get("/gw/leased") == []

with client.lock("gw", ttl=20) as lock:
    assert lock.is_acquired()

events, cancel = client.watch("/gw/w")
threading.Timer(0.2, client.put, ("/gw/w", "seen")).start()
assert next(events)["kv"]["value"] == b"seen"
cancel()
assert client.delete_prefix("/gw/")
print("well")
