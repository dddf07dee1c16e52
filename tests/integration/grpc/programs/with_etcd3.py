"""Exercises keys, a transaction, a watch, a lease and a lock with the `etcd3` Python package."""

import sys
import threading

import etcd3

host, port = sys.argv[1].split(":")
client = etcd3.client(host=host, port=int(port), timeout=20)

client.put("/py/a", "1")
assert client.get("/py/a")[0] == b"1"
assert [value for value, _ in client.get_prefix("/py/")] == [b"1"]
compare = [client.transactions.value("/py/a") == "1"]
succeeded, _ = client.transaction(
    compare=compare, success=[client.transactions.put("/py/b", "2")], failure=[client.transactions.get("/py/a")]
)
assert succeeded
assert client.replace("/py/b", "2", "3")

events, cancel = client.watch_prefix("/py/w")
client.put("/py/w1", "seen")
event = next(events)
assert (event.key, event.value) == (b"/py/w1", b"seen")
cancel()

lease = client.lease(20)
client.put("/py/leased", "x", lease=lease)
assert lease.refresh()[0].TTL == 20
assert lease.granted_ttl == 20
lease.revoke()
assert client.get("/py/leased") == (None, None)

order = []
first, second = client.lock("l", ttl=20), client.lock("l", ttl=20)
assert first.acquire(timeout=10)
assert first.is_acquired()


def acquire_second_lock() -> None:
    assert second.acquire(timeout=20)
    order.append("second")


thread = threading.Thread(target=acquire_second_lock)
thread.start()
order.append("first")
assert first.release()
thread.join(20)
assert order == ["first", "second"], order
assert second.release()
assert len(list(client.members)) == int(sys.argv[2])
assert client.status().leader is not None
print("well")
