"""Tests of etcd users, roles and key range permissions: they behave as in a real etcd, and they work together with the
access file.

To renew, list or revoke a lease, or to attach a key to it, a user needs permission for the keys attached to the lease
(etcd's `checkLeaseRenew`, `checkLeaseLeases` and `checkPutAuth`). Debian's etcd does not check this yet."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from queue import Queue
from typing import Any

import grpc
import pytest

from rocinante.errors import InvalidArgument
from rocinante.net.tokens import Tokens
from rocinante.pb.etcd import auth_pb2
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.raft.types import Entry, EntryKind
from rocinante.server.api.grpc.etcd.auth import token_for
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.api.handlers import context
from rocinante.server.auth.permissions import (
    ADMIN,
    INSPECT,
    KNOWN,
    LINK,
    METRICS,
    PEER,
    READ_ALL_KEYS,
    WRITE_FLOWS,
    WRITE_STICKS,
    parse_right,
)
from rocinante.server.auth.policy import Listed, hash_of
from rocinante.server.auth.policy_store import AccessKeyring
from rocinante.server.node.consensus.log_view import describe
from rocinante.state.auth_store import encode_change
from rocinante.state.command import Kind, as_of
from rocinante.state.versions import FIRST
from tests.integration.grpc.raw_client import Wire, failure
from tests.integration.grpc.watch_client import WatchClient
from tests.support.local_node import LocalNode
from tests.support.tools import requires

Serve = Callable[..., GrpcServer]
AUTH, KV = "/etcdserverpb.Auth/", "/etcdserverpb.KV/"
READ, WRITE, BOTH = auth_pb2.Permission.READ, auth_pb2.Permission.WRITE, auth_pb2.Permission.READWRITE


class Client:
    """An etcd client with an optional token. Calls return the response without its header, or (code, message) on
    failure."""

    def __init__(self, wire: Wire, token: str = "") -> None:
        self._wire = wire
        self._metadata = (("token", token),) if token else ()

    def ask(self, path: str, request: Any, response: Any) -> Any:
        try:
            answer = self._wire.call(path, request, response, metadata=self._metadata)
        except grpc.RpcError as error:
            found = failure(error)
            return found.code, found.text
        answer.ClearField("header")
        return answer

    def auth(self, method: str, **fields: Any) -> Any:
        stem = method if method.startswith("Auth") else f"Auth{method}"
        return self.ask(AUTH + method, getattr(pb, f"{stem}Request")(**fields), getattr(pb, f"{stem}Response"))

    def grant(self, role: str, kind: int, key: bytes, end: bytes = b"") -> Any:
        permission = auth_pb2.Permission(permType=kind, key=key, range_end=end)  # type: ignore[arg-type]
        return self.auth("RoleGrantPermission", name=role, perm=permission)

    def put(self, key: bytes, **more: Any) -> Any:
        return self.ask(f"{KV}Put", pb.PutRequest(key=key, **more), pb.PutResponse)

    def get(self, key: bytes, end: bytes = b"", **more: Any) -> Any:
        return self.ask(f"{KV}Range", pb.RangeRequest(key=key, range_end=end, **more), pb.RangeResponse)

    def delete(self, key: bytes, end: bytes = b"", **more: Any) -> Any:
        return self.ask(
            f"{KV}DeleteRange", pb.DeleteRangeRequest(key=key, range_end=end, **more), pb.DeleteRangeResponse
        )

    def txn(self, **fields: Any) -> Any:
        return self.ask(f"{KV}Txn", pb.TxnRequest(**fields), pb.TxnResponse)

    def watch(self, key: bytes, end: bytes = b"") -> Any:
        """Creates a watch and returns (created, canceled, cancel_reason) of the first response, or (code, message) on
        failure."""
        create = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=key, range_end=end))
        answers = self._wire.duplex(
            "/etcdserverpb.Watch/Watch", iter([create]), pb.WatchResponse, metadata=self._metadata
        )
        try:
            first = next(answers)
        except grpc.RpcError as error:
            return failure(error)[:2]
        answers.cancel()
        return first.created, first.canceled, first.cancel_reason

    def login(self, name: str, password: str) -> Client:
        answer = self._wire.call(
            f"{AUTH}Authenticate", pb.AuthenticateRequest(name=name, password=password), pb.AuthenticateResponse
        )
        return Client(self._wire, answer.token)

    def fail_login(self, name: str, password: str) -> Any:
        return self.ask(
            f"{AUTH}Authenticate", pb.AuthenticateRequest(name=name, password=password), pb.AuthenticateResponse
        )


def _range(key: bytes, end: bytes = b"") -> pb.RequestOp:
    return pb.RequestOp(request_range=pb.RangeRequest(key=key, range_end=end))


def users_and_roles(client: Client) -> Iterator[object]:
    yield client.auth("AuthEnable")
    yield client.auth("AuthDisable")
    yield client.fail_login("root", "x")
    yield client.auth("UserAdd", name="", password="x")
    yield client.auth("UserAdd", name="root", password="x")
    yield client.auth("UserAdd", name="root", password="x")
    yield client.auth("AuthEnable")
    yield client.auth("UserAdd", name="a", password="x")
    yield client.auth("UserAdd", name="empty", password="")
    yield client.auth("UserAdd", name="none", options=auth_pb2.UserAddOptions(no_password=True))
    yield client.auth("UserList")
    yield client.auth("UserGet", name="a")
    yield client.auth("UserGet", name="b")
    yield client.auth("UserDelete", name="b")
    yield client.auth("UserChangePassword", name="b", password="x")
    yield client.auth("UserChangePassword", name="none", password="x")
    yield client.auth("RoleAdd", name="")
    yield client.auth("RoleAdd", name="r")
    yield client.auth("RoleAdd", name="r")
    yield client.auth("RoleAdd", name="q")
    yield client.auth("RoleGet", role="r")
    yield client.auth("RoleGet", role="s")
    yield client.auth("RoleGet", role="root")
    yield client.grant("s", READ, b"a")
    yield client.grant("r", READ, b"m", b"n")
    yield client.grant("r", WRITE, b"a", b"c")
    yield client.grant("r", READ, b"a", b"c")
    yield client.grant("r", BOTH, b"b")
    yield client.auth("RoleGet", role="r")
    yield client.auth("RoleRevokePermission", role="r", key=b"a", range_end=b"b")
    yield client.auth("RoleRevokePermission", role="s", key=b"a")
    yield client.auth("RoleRevokePermission", role="r", key=b"a", range_end=b"c")
    yield client.auth("RoleGet", role="r")
    yield client.auth("UserGrantRole", user="a", role="r")
    yield client.auth("UserGrantRole", user="a", role="r")
    yield client.auth("UserGrantRole", user="a", role="q")
    yield client.auth("UserGrantRole", user="a", role="s")
    yield client.auth("UserGrantRole", user="b", role="r")
    yield client.auth("UserGet", name="a")
    yield client.auth("UserRevokeRole", name="a", role="s")
    yield client.auth("UserRevokeRole", name="b", role="r")
    yield client.auth("UserRevokeRole", name="a", role="q")
    yield client.auth("RoleDelete", role="s")
    yield client.auth("RoleDelete", role="r")
    yield client.auth("RoleList")
    yield client.auth("UserGet", name="a")
    yield client.auth("UserGrantRole", user="root", role="root")


def keys_of_a_user(client: Client) -> Iterator[object]:
    """Yields the results of requests with authentication enabled. Must run after `manage_users_and_roles`, which
    creates the user root and the role q."""
    for key in (b"a", b"b", b"c", b"d", b"m"):
        client.put(key, value=b"1")
    for kind, key, end in (
        (BOTH, b"a", b"b"),
        (BOTH, b"b", b"c"),
        (READ, b"c", b""),
        (WRITE, b"d", b""),
        (READ, b"m", b"\0"),
    ):
        yield client.grant("q", kind, key, end)
    yield client.auth("UserGrantRole", user="a", role="q")
    yield client.auth("AuthEnable")
    yield client.auth("AuthEnable")
    yield (
        client.put(b"a"),
        client.get(b"a"),
        client.delete(b"a"),
        client.txn(success=[_range(b"a")]),
        client.watch(b"a"),
    )
    yield client.auth("UserList"), client.auth("UserGet", name="a"), client.auth("RoleGet", role="q")
    yield (
        client.fail_login("a", "y"),
        client.fail_login("b", "x"),
    )
    yield Client(client._wire, "unknown.1").get(b"a")
    root, user = client.login("root", "x"), client.login("a", "x")
    yield root.auth("UserDelete", name="root"), root.auth("RoleDelete", role="root")
    yield root.auth("UserRevokeRole", name="root", role="root")
    yield root.put(b"a"), root.get(b"\0", b"\0", keys_only=True)
    yield user.auth("UserGet", name="a"), user.auth("UserGet", name="root")
    yield user.auth("RoleGet", role="q"), user.auth("RoleGet", role="root")
    yield user.auth("UserAdd", name="c", password="x"), user.auth("AuthDisable"), user.auth("UserList")
    yield root.grant("q", READ, b"a", b"b")
    yield user.put(b"a"), user.get(b"a")
    yield root.auth("UserChangePassword", name="a", password="z")
    yield user.get(b"a")
    yield client.fail_login("a", "x")
    again = client.login("a", "z")
    yield again.get(b"a")
    yield root.auth("UserDelete", name="a")
    yield again.get(b"a")
    yield root.auth("AuthDisable")
    yield client.get(b"a")


@requires("etcd")
def test_the_same_as_at_a_real_etcd(both: list[Wire]) -> None:
    plays: tuple[Callable[[Client], Iterator[object]], ...] = (users_and_roles, keys_of_a_user)
    for play in plays:
        ours, theirs = (play(Client(wire)) for wire in both)
        differ = [
            f"{play.__name__}, step {number}: {found!r}\n  etcd: {expected!r}"
            for number, (found, expected) in enumerate(zip(ours, theirs, strict=True), 1)
            if found != expected
        ]
        assert not differ, "\n".join(differ)


READER, OPERATOR = "a-reader-of-the-file", "an-operators-own-token"


def _with_root(client: Client, *users: str) -> None:
    for name in ("root", *users):
        assert client.auth("UserAdd", name=name, password=f"{name}'s") == pb.AuthUserAddResponse()
    client.auth("UserGrantRole", user="root", role="root")
    client.auth("RoleAdd", name="r")
    client.grant("r", BOTH, b"/a/", b"/a0")
    for name in users:
        client.auth("UserGrantRole", user=name, role="r")
    assert client.auth("AuthEnable") == pb.AuthEnableResponse()


def test_a_token_holds_at_every_node_and_until_the_password_changes(node: LocalNode, serve: Serve) -> None:
    first, second = (Client(Wire(f"127.0.0.1:{serve(node).port}")) for _ in range(2))
    _with_root(first, "a")
    root, user = first.login("root", "root's"), first.login("a", "a's")
    there = Client(second._wire, user._metadata[0][1])
    assert there.put(b"/a/k") == pb.PutResponse()
    assert there.put(b"/b/k") == ("PERMISSION_DENIED", "etcdserver: permission denied")
    root.auth("UserChangePassword", name="a", password="another")
    assert there.put(b"/a/k") == ("UNAUTHENTICATED", "etcdserver: invalid auth token")
    assert second.login("a", "another").put(b"/a/k") == pb.PutResponse()


def test_callers_of_the_files_go_on(node: LocalNode, serve: Serve) -> None:
    listed = [
        Listed("reader", (hash_of(READER),), rights=(parse_right("keys: read /b/"),)),
        Listed("anonymous", rights=(parse_right("keys: read /public/"),)),
    ]
    server = serve(node, policy_store=AccessKeyring(Tokens(OPERATOR, (OPERATOR,), anonymous=False), listed))
    wire = Wire(f"127.0.0.1:{server.port}")
    nobody, operator, reader = Client(wire), Client(wire, OPERATOR), Client(wire, READER)
    _with_root(operator, "a")
    assert operator.put(b"/b/k") == pb.PutResponse()
    assert reader.get(b"/b/k").count == 1
    assert reader.get(b"/a/k")[1] == "reader lacks the required permission `keys: read /a/k`"
    assert nobody.get(b"/public/k") == pb.RangeResponse()
    user = nobody.login("a", "a's")
    assert user.put(b"/a/k") == pb.PutResponse()
    assert user.get(b"/public/k")[0] == "PERMISSION_DENIED", "a user must have only the key ranges of its roles"
    assert nobody.login("whoever", READER).get(b"/b/k").count == 1, "an access token must still work as the password of any user name"


def test_who_shows_nothing_keeps_all_but_keys_and_administration(node: LocalNode, serve: Serve) -> None:
    """Nodes without tokens, and load balancers that write flows, must keep working when etcd authentication is
    enabled."""
    server = serve(node)
    keyring = server._keyring
    _with_root(Client(Wire(f"127.0.0.1:{server.port}")), "n1")
    for holder in (keyring.policy.holder(""), keyring.policy.holder("", ["n1"])):
        assert {PEER, LINK, WRITE_FLOWS, WRITE_STICKS, METRICS, KNOWN} <= holder.met
        assert not {ADMIN, INSPECT, READ_ALL_KEYS} & holder.met
        holder.check_link("dc2")
    assert keyring.policy.holder("", ["root"]).is_admin, "a certificate name must authenticate a user, like a password"


def test_what_was_let_in_before_a_right_was_taken_is_not_written_after_it(node: LocalNode, serve: Serve) -> None:
    client = Client(Wire(f"127.0.0.1:{serve(node).port}"))
    _with_root(client, "a")
    root, user = client.login("root", "root's"), client.login("a", "a's")
    put = pb.PutRequest(key=b"/a/k").SerializeToString()
    revision = node.state.accounts.revision
    kind, body = as_of(revision, Kind.KV_PUT, put)
    node.propose(kind, body, session=None).result(10)
    root.auth("RoleRevokePermission", role="r", key=b"/a/", range_end=b"/a0")
    with pytest.raises(InvalidArgument, match="revision of auth store is old"):
        node.propose(kind, body).result(10)
    assert user.put(b"/a/k") == ("PERMISSION_DENIED", "etcdserver: permission denied")


def test_a_write_is_looked_at_again_where_users_changed_meanwhile(
    node: LocalNode, serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server reauthorizes and retries the write without reporting an error to the client."""
    client = Client(Wire(f"127.0.0.1:{serve(node).port}"))
    _with_root(client, "a")
    user, propose = client.login("a", "a's"), node.propose
    role = encode_change(pb.AuthRoleAddRequest(name="other"))

    def late(kind: Kind, body: bytes, **more: Any) -> Any:
        monkeypatch.setattr(node, "propose", propose)
        propose(Kind.AUTH, role)
        return propose(kind, body, **more)

    monkeypatch.setattr(node, "propose", late)
    assert user.put(b"/a/k") == pb.PutResponse()
    assert "other" in node.state.accounts.roles
    assert client.login("root", "root's").get(b"/a/k").kvs[0].version == 1


def test_a_watch_ends_with_the_right_to_its_keys(node: LocalNode, serve: Serve) -> None:
    server = serve(node)
    client = Client(Wire(f"127.0.0.1:{server.port}"))
    _with_root(client, "a")
    root, user = client.login("root", "root's"), client.login("a", "a's")
    create = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"/a/", range_end=b"/a0"))
    asked: Queue[pb.WatchRequest] = Queue()
    asked.put(create)
    answers = user._wire.duplex(
        "/etcdserverpb.Watch/Watch", iter(asked.get, None), pb.WatchResponse, metadata=user._metadata
    )
    assert next(answers).created
    root.put(b"/a/k")
    assert len(next(answers).events) == 1
    root.auth("UserRevokeRole", name="a", role="r")
    root.put(b"/a/secret")
    last = next(answers)
    assert (last.canceled, list(last.events)) == (True, [])
    answers.cancel()


def test_passwords_stand_nowhere(node: LocalNode, serve: Serve, tmp_path: Path) -> None:
    """Passwords must not appear in the Raft log, a snapshot, the audit log or the descriptions of log entries."""
    keyring = AccessKeyring()
    keyring.audit.adopt(to_log=False, file=tmp_path / "audit.log")
    client = Client(Wire(f"127.0.0.1:{serve(node, policy_store=keyring).port}"))
    entries: list[bytes] = []
    apply = node.state_machine.apply
    node.state_machine.apply = lambda index, term, data: (entries.append(data), apply(index, term, data))[1]  # type: ignore[method-assign]
    client.auth("UserAdd", name="alice", password="correct horse")
    client.auth("UserChangePassword", name="alice", password="battery staple")
    keyring.audit.close()
    _, content = node.save()
    audit = (tmp_path / "audit.log").read_text()
    lines = [
        text for data in entries for text in describe(Entry(1, 1, EntryKind.NORMAL, data), committed=True).commands
    ]
    assert lines == ["auth: user add alice", "auth: user change password alice"]
    assert '"what": "name: alice"' in audit
    secret = node.state.accounts.users["alice"].secret
    everything = b"".join((*entries, *content))
    assert secret.encode() in everything
    for word in ("horse", "staple"):
        assert word.encode() not in everything
        assert word not in audit
    assert secret not in audit
    assert token_for(secret, "correct horse") == ""
    assert hash_of(token_for(secret, "battery staple")) in secret


def test_a_half_upgraded_cluster_has_none_yet(node: LocalNode, serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(context, "_NEW_CLUSTER_S", 0.0)
    node.state._state.rules = FIRST
    client = Client(Wire(f"127.0.0.1:{serve(node).port}"))
    code, text = client.auth("UserAdd", name="a", password="x")
    assert (code, "supports users and roles only when all of its nodes run" in text) == ("FAILED_PRECONDITION", True)
    assert client.auth("UserList") == pb.AuthUserListResponse()


def test_a_refused_watch_has_all_that_gos_client_reads(node: LocalNode, serve: Serve) -> None:
    """The Go client reads the header of every response and panics if it is missing. The stream stays open for another
    attempt."""
    wire = Wire(f"127.0.0.1:{serve(node).port}")
    _with_root(Client(wire))
    watching = WatchClient(wire)
    for _ in range(2):
        refused = watching.create(key=b"k")
        assert (refused.created, refused.canceled, refused.watch_id) == (True, True, -1)
        assert (refused.header.member_id, refused.header.revision) == (node.member.id, 1)
    watching.end()


LEASE = "/etcdserverpb.Lease/"
DENIED = ("PERMISSION_DENIED", "etcdserver: permission denied")


@pytest.fixture
def callers(server: GrpcServer) -> dict[str, Client]:
    """Logged-in clients for root, a user who can write under `/a/`, a user who can only read there, and a user without
    a role. Lease 7 has the key `/a/k` attached, and lease 8 has no keys."""
    client = Client(Wire(f"127.0.0.1:{server.port}"))
    for name in ("root", "writer", "reader", "nobody"):
        client.auth("UserAdd", name=name, password=name)
    client.auth("UserGrantRole", user="root", role="root")
    for role, kind in (("writer", auth_pb2.Permission.READWRITE), ("reader", auth_pb2.Permission.READ)):
        client.auth("RoleAdd", name=role)
        client.grant(role, kind, b"/a/", b"/a0")
        client.auth("UserGrantRole", user=role, role=role)
    client.auth("AuthEnable")
    found = {name: client.login(name, name) for name in ("root", "writer", "reader", "nobody")}
    for lease in (7, 8):
        found["root"].ask(f"{LEASE}LeaseGrant", pb.LeaseGrantRequest(ID=lease, TTL=100), pb.LeaseGrantResponse)
    found["root"].put(b"/a/k", lease=7)
    found["root"].grant("reader", auth_pb2.Permission.READWRITE, b"/r")
    return found


def renew(client: Client, lease: int) -> Any:
    requests = iter([pb.LeaseKeepAliveRequest(ID=lease)])
    answers = client._wire.duplex(
        f"{LEASE}LeaseKeepAlive", requests, pb.LeaseKeepAliveResponse, metadata=client._metadata
    )
    try:
        return next(answers).TTL
    except grpc.RpcError as error:
        return failure(error)[:2]


def list_all(client: Client, _lease: int) -> Any:
    answer = client.ask(f"{LEASE}LeaseLeases", pb.LeaseLeasesRequest(), pb.LeaseLeasesResponse)
    return answer if isinstance(answer, tuple) else [each.ID for each in answer.leases]


def look_at(client: Client, lease: int) -> Any:
    request = pb.LeaseTimeToLiveRequest(ID=lease, keys=True)
    answer = client.ask(f"{LEASE}LeaseTimeToLive", request, pb.LeaseTimeToLiveResponse)
    return answer if isinstance(answer, tuple) else list(answer.keys)


def put(client: Client, lease: int) -> Any:
    answer = client.put(b"/r", lease=lease)
    return answer if isinstance(answer, tuple) else "put"


def put_within(client: Client, lease: int) -> Any:
    operation = pb.RequestOp(request_put=pb.PutRequest(key=b"/r", lease=lease))
    inner = pb.RequestOp(request_txn=pb.TxnRequest(success=[operation]))
    answer = client.txn(success=[inner])
    return answer if isinstance(answer, tuple) else "put"


@pytest.mark.parametrize(
    ("act", "lease", "answers"),
    [
        (renew, 7, {"root": 100, "writer": 100, "reader": DENIED, "nobody": DENIED}),
        (renew, 8, {"root": 100, "writer": 100, "reader": 100, "nobody": 100}),
        (list_all, 7, {"root": [7, 8], "writer": [7, 8], "reader": [7, 8], "nobody": DENIED}),
        (look_at, 7, {"root": [b"/a/k"], "writer": [b"/a/k"], "reader": [b"/a/k"], "nobody": DENIED}),
        (put, 7, {"root": "put", "reader": DENIED}),
        (put, 8, {"reader": "put", "nobody": DENIED}),
        (put_within, 7, {"root": "put", "reader": DENIED}),
        (put_within, 8, {"reader": "put", "nobody": DENIED}),
    ],
)
def test_a_lease_is_for_who_may_have_its_keys(
    callers: dict[str, Client], act: Callable[[Client, int], Any], lease: int, answers: dict[str, Any]
) -> None:
    for name, expected in reversed(answers.items()):  # root goes last, because it attaches another key to the lease
        assert act(callers[name], lease) == expected, name
