"""Tests of `client.kv` against a real server and state machine."""

import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest

from rocinante.client import Client, KeyValue, SortTarget
from rocinante.client.key_types import KV_END_LEASE, key_range, prefix_end
from rocinante.client.txn import create_revision, delete, get, mod_revision, nested, put, value, version
from rocinante.errors import FailedPrecondition, InvalidArgument, OutOfRange, ResourceExhausted, Unavailable
from rocinante.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from rocinante.pb.etcd.rpc_pb2 import LeaseRevokeRequest
from tests.integration.client.sample_keys import EDGE_CASE_KEYS
from tests.integration.client.servers import WAIT_TIMEOUT_S, InProcessCluster
from tests.support.polling import wait_until


@pytest.mark.parametrize("key", EDGE_CASE_KEYS)
def test_keys_and_values_are_binary_safe(client: Client, key: bytes) -> None:
    content = bytes(range(256))
    client.kv.put(key, content)
    assert client.kv.get(key) == KeyValue(key, content, 2, 2, 1)
    assert client.kv.delete(key).deleted == 1
    assert client.kv.get(key) is None


def test_strings_are_encoded_as_utf8(client: Client) -> None:
    client.kv.put("grün", "ja")
    assert client.kv.get("grün".encode()).value == b"ja"


def test_put_and_delete_return_previous_value_on_request(client: Client) -> None:
    assert client.kv.put("a", "1", previous=True).previous is None
    assert client.kv.put("a", "2", previous=True).previous == KeyValue(b"a", b"1", 2, 2, 1)
    assert client.kv.put("a", "", keep_value=True).revision == 4
    assert client.kv.get("a") == KeyValue(b"a", b"2", 2, 4, 3)
    assert client.kv.get("a", revision=2).value == b"1"
    assert client.kv.delete("a", previous=True).previous[0].value == b"2"


def test_range_supports_limit_sort_and_count(client: Client) -> None:
    for key in "abcde":
        client.kv.put(key, key.upper())
    kv = client.kv
    assert [item.key for item in kv.range("b", range_end="d").items] == [b"b", b"c"]
    assert kv.range("a", range_end="\0", count_only=True).count == 5
    limited = kv.range("a", range_end="\0", limit=2)
    assert (len(limited.items), limited.more, limited.count, limited.revision) == (2, True, 5, 6)
    descending = kv.range("a", range_end="z", sort=SortTarget.MOD, descending=True, keys_only=True)
    assert [(item.key, item.value) for item in descending.items][:2] == [(b"e", b""), (b"d", b"")]
    assert kv.delete("b", range_end="d").deleted == 2
    assert kv.range("a", range_end="z", serializable=True).count == 3


def test_prefix_paginates_at_fixed_revision(client: Client) -> None:
    for number in range(7):
        client.kv.put(f"p/{number}", str(number))
    client.kv.put("q", "outside")
    items = client.kv.prefix("p/", page=2)
    first = next(items)
    client.kv.put("p/3", "changed meanwhile")
    client.kv.delete("p/5")
    assert [first.value, *(item.value for item in items)] == [b"0", b"1", b"2", b"3", b"4", b"5", b"6"]
    assert [item.key for item in client.kv.prefix()][-1] == b"q"
    assert client.kv.delete("p/", prefix=True).deleted == 6


@pytest.mark.parametrize(("prefix", "end"), [(b"a", b"b"), (b"a\xff", b"b"), (b"\xff\xff", b"\0"), (b"", b"\0")])
def test_prefix_end_increments_last_byte(prefix: bytes, end: bytes) -> None:
    assert prefix_end(prefix) == end


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda kv: kv.put("", "v"), "^key: is empty"),
        (lambda kv: kv.get(""), "key: is empty"),
        (lambda kv: kv.put("k" * (KEY_BYTES_MAX + 1), "v"), "^key: has 1025 bytes, the maximum is 1024"),
        (lambda kv: kv.put("k", b"v" * (VALUE_BYTES_MAX + 1)), "^value: has 1570817 bytes, the maximum is 1570816"),
        (lambda kv: kv.put(7, "v"), "key: must be bytes or str, not int"),
        (lambda kv: kv.put("k", "\ud800"), "value: cannot be encoded as UTF-8"),
        (lambda kv: kv.range("a", prefix=True, range_end="b"), "range_end"),
        (lambda kv: kv.range("a", limit=-1), "limit"),
        (lambda kv: next(kv.prefix("a", page=0)), "page"),
        (lambda kv: kv.watch("a", from_revision=-1), "from_revision"),
        (lambda kv: kv.watch("a", puts=False, deletes=False), "puts"),
        (lambda kv: kv.txn().when(True), "when"),
        (lambda kv: version("a") == "1", "compare"),
        (lambda kv: value("a") == 1, "compare"),
        (lambda kv: kv.txn().then(put("a", "1"), put("a", "2")).commit(), "duplicate key"),
    ],
)
def test_invalid_kv_argument_error_names_field(
    client: Client, single_node: InProcessCluster, call, message: str
) -> None:
    with pytest.raises(InvalidArgument, match=message):
        call(client.kv)
    assert single_node.node.state_machine.revision == 1


def test_compacted_revisions_are_out_of_range(client: Client) -> None:
    for number in range(5):
        client.kv.put("a", str(number))
    client.kv.compact(4)
    with pytest.raises(OutOfRange, match="compacted"):
        client.kv.get("a", revision=3)
    with pytest.raises(OutOfRange, match="future"):
        client.kv.get("a", revision=99)
    with pytest.raises(OutOfRange, match="compacted"):
        client.kv.compact(2)
    with pytest.raises(OutOfRange, match="the oldest available revision is 4"):
        next(client.kv.watch("a", from_revision=2))


@pytest.mark.slow
def test_oversized_range_fails_fast_but_paginates(client: Client) -> None:
    for number in range(40):
        client.kv.put(f"big/{number:02}", b"x" * 512 * 1024)
    with pytest.raises(ResourceExhausted, match="larger than max"):
        client.kv.range("big/", prefix=True, timeout_s=3600)  # a client that retried would hang for an hour
    assert sum(1 for _ in client.kv.prefix("big/", page=10)) == 40


def test_transactions_compare_branch_and_nest(client: Client) -> None:
    kv = client.kv
    won = kv.txn().when(version("lock") == 0).then(put("lock", "me"), put("n", "1")).otherwise(get("lock")).commit()
    assert (won.succeeded, [type(response).__name__ for response in won.responses], won.revision) == (
        True,
        ["PutResult", "PutResult"],
        2,
    )
    lost = kv.txn().when(create_revision("lock") == 0).then(put("lock", "you")).otherwise(get("lock")).commit()
    assert (lost.succeeded, lost.responses[0].items[0].value) == (False, b"me")
    inner = kv.txn().when(value("n") == "1").then(put("n", "2", previous=True))
    deep = kv.txn().when(mod_revision("lock") < 3, version("n") > 0, value("n") != b"7").then(nested(inner)).commit()
    assert deep.responses[0].responses[0].previous.value == b"1"
    deleted = kv.txn().then(delete("n", previous=True)).commit()
    assert (deleted.responses[0].deleted, deleted.responses[0].previous[0].value) == (1, b"2")
    assert not kv.txn().when(version("", prefix=True) > 5).commit().succeeded


def test_read_only_transaction_appends_no_entry(client: Client, single_node: InProcessCluster) -> None:
    client.kv.put("a", "1")
    before = single_node.node.status().last_index
    assert client.kv.txn().then(get("a")).commit().responses[0].count == 1
    assert single_node.node.status().last_index == before


def test_key_range_computes_bounds() -> None:
    assert key_range("a", prefix=True) == (b"a", b"b")
    assert key_range("", prefix=True) == (b"\0", b"\0")
    assert key_range("a", range_end="c") == (b"a", b"c")
    assert key_range("a") == (b"a", b"")


def test_put_if_absent_first_writer_wins(client: Client) -> None:
    assert client.kv.put("server/42", "lb1", if_absent=True)
    second = client.kv.put("server/42", "lb2", if_absent=True, ttl="10m")
    assert not second
    assert second.previous.value == b"lb1"
    assert client.kv.get("server/42").version == 1
    with pytest.raises(InvalidArgument, match=r"^keep_value"):
        client.kv.put("other", "", keep_value=True, if_absent=True)


def test_put_with_ttl_creates_lease_also_in_transaction(client: Client, single_node: InProcessCluster) -> None:
    client.kv.put("put", "1", ttl="1h30m")
    inner = client.kv.txn().then(put("nested", "1", ttl=timedelta(minutes=5)))
    client.kv.txn().then(
        put("txn", "1", ttl="5m"), put("other", "1", ttl=60), put("plain", "1"), nested(inner)
    ).commit()
    state = single_node.node.state
    ttls = {key: state.get_lease(client.kv.get(key).lease).ttl_s for key in ("put", "txn", "other", "nested")}
    assert ttls == {"put": 5400, "txn": 300, "other": 60, "nested": 300}
    assert client.kv.get("plain").lease == 0
    failed = client.kv.txn().when(version("plain") == 0).then(put("plain", "2", ttl=60)).commit()
    assert not failed.succeeded
    assert len(state.list_leases()) == 3, "an unused lease was leaked"
    with pytest.raises(
        InvalidArgument, match=r"^ttl: is 'soon', must be a positive number of seconds or a duration such as 30s"
    ):
        put("key", "1", ttl="soon")


@pytest.mark.slow
def test_lock_is_mutually_exclusive(client: Client, single_node: InProcessCluster) -> None:
    other = client.kv.lock("import")
    with client.kv.lock("import", ttl=30) as lock:
        assert lock.is_held
        assert not other.acquire(wait_s=0)
        assert not other.acquire(wait_s=0.05)
        with pytest.raises(
            Unavailable,
            match=r"^could not acquire lock 'import' within 0.01 s: it is held by the key 'import/[0-9a-f]+'$",
        ):
            client.kv.lock("import", wait_s=0.01).__enter__()
        assert not client.kv.lock("import", wait_s=0.01).acquire()
        keys = client.kv.range("import/", prefix=True).items
        assert [item.key for item in keys] == [lock.key], "a waiter that times out must remove its key"
        fenced = client.kv.txn().when(create_revision(lock.key) == lock.fence)
        assert fenced.then(put("done", "1")).commit().succeeded
        with ThreadPoolExecutor() as pool:
            waiting = pool.submit(other.acquire)
            wait_until(lambda: client.kv.range("import/", prefix=True, count_only=True).count == 2)
            assert not waiting.done()
            lock.release()
            assert waiting.result(WAIT_TIMEOUT_S)
        assert not lock.is_held
    assert other.fence > lock.fence
    other.release()
    assert not single_node.node.state.list_leases()


@pytest.mark.parametrize("is_written_again", [False, True])
def test_release_reports_a_deletion_that_no_renewal_has_noticed(client: Client, is_written_again: bool) -> None:
    lock = client.kv.lock("import", ttl=600)
    assert lock.acquire()
    client.kv.delete(lock.key)
    if is_written_again:
        client.kv.put(lock.key, "other")
    with pytest.raises(FailedPrecondition, match=r"^lock 'import' was lost"):
        lock.release()


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["revoked lease", "deleted key"])
def test_lock_holder_is_notified_of_loss(client: Client, cause: str) -> None:
    lock_lost = threading.Event()
    lock = client.kv.lock("import", ttl=2, on_lost=lock_lost.set)
    assert lock.acquire()
    with Client(list(client.endpoints)) as operator:
        if cause == "deleted key":
            operator.kv.delete(lock.key)
        else:
            operator._connection.read(KV_END_LEASE, LeaseRevokeRequest(ID=client.kv.get(lock.key).lease))
    assert lock_lost.wait(WAIT_TIMEOUT_S)
    assert not lock.is_held
    with client.kv.lock("import") as next_lock:
        assert next_lock.fence > lock.fence
    with pytest.raises(FailedPrecondition, match=r"^lock 'import' was lost"):
        lock.release()
