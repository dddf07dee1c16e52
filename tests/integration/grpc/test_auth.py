"""Tests of etcd users, roles and key range permissions: they behave as in a real etcd, and they work together with the
access file.

To renew, list or revoke a lease, or to attach a key to it, a user needs permission for the keys attached to the lease
(etcd's `checkLeaseRenew`, `checkLeaseLeases` and `checkPutAuth`). Debian's etcd does not check this yet."""

from collections.abc import Callable, Iterator
from pathlib import Path
from queue import Queue
from typing import Any

import grpc
import pytest

from rocinante.errors import InvalidArgument
from rocinante.net.tokens import TokenSet
from rocinante.pb.etcd import auth_pb2
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.raft.types import EntryKind, RaftEntry
from rocinante.server.api.grpc.etcd.auth import verify_password
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.auth.permissions import (
    ADMIN,
    ADMIN_READ_ONLY,
    ANY_PERMISSION,
    LINK,
    METRICS,
    PEER,
    READ_ALL_KEYS,
    WRITE_FLOWS,
    WRITE_STICKS,
    parse_permission,
)
from rocinante.server.auth.policy import AccessFileEntry, hash_token
from rocinante.server.auth.policy_store import PolicyStore
from rocinante.server.node.consensus.log_view import describe_entry
from rocinante.state.auth_store import encode_auth_request
from rocinante.state.command import CommandKind, wrap_with_auth_revision
from tests.integration.grpc.raw_client import RawGrpcClient, parse_rpc_error
from tests.integration.grpc.watch_client import WatchClient
from tests.support.local_node import LocalNode
from tests.support.tools import requires

Serve = Callable[..., GrpcServer]
AUTH, KV = "/etcdserverpb.Auth/", "/etcdserverpb.KV/"
READ, WRITE, READ_WRITE = auth_pb2.Permission.READ, auth_pb2.Permission.WRITE, auth_pb2.Permission.READWRITE


class AuthClient:
    """An etcd client with an optional token. Calls return the response without its header, or (code, message) on
    failure."""

    def __init__(self, grpc_client: RawGrpcClient, token: str = "") -> None:
        self._grpc_client = grpc_client
        self._metadata = (("token", token),) if token else ()

    def call(self, path: str, request: Any, response_type: Any) -> Any:
        try:
            reply = self._grpc_client.call(path, request, response_type, metadata=self._metadata)
        except grpc.RpcError as error:
            status = parse_rpc_error(error)
            return status.code, status.text
        reply.ClearField("header")
        return reply

    def auth(self, method: str, **fields: Any) -> Any:
        stem = method if method.startswith("Auth") else f"Auth{method}"
        return self.call(AUTH + method, getattr(pb, f"{stem}Request")(**fields), getattr(pb, f"{stem}Response"))

    def grant(self, role: str, kind: int, key: bytes, end: bytes = b"") -> Any:
        permission = auth_pb2.Permission(permType=kind, key=key, range_end=end)  # type: ignore[arg-type]
        return self.auth("RoleGrantPermission", name=role, perm=permission)

    def put(self, key: bytes, **fields: Any) -> Any:
        return self.call(f"{KV}Put", pb.PutRequest(key=key, **fields), pb.PutResponse)

    def get(self, key: bytes, end: bytes = b"", **fields: Any) -> Any:
        return self.call(f"{KV}Range", pb.RangeRequest(key=key, range_end=end, **fields), pb.RangeResponse)

    def delete(self, key: bytes, end: bytes = b"", **fields: Any) -> Any:
        return self.call(
            f"{KV}DeleteRange", pb.DeleteRangeRequest(key=key, range_end=end, **fields), pb.DeleteRangeResponse
        )

    def txn(self, **fields: Any) -> Any:
        return self.call(f"{KV}Txn", pb.TxnRequest(**fields), pb.TxnResponse)

    def watch(self, key: bytes, end: bytes = b"") -> Any:
        """Creates a watch and returns (created, canceled, cancel_reason) of the first response, or (code, message) on
        failure."""
        create = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=key, range_end=end))
        responses = self._grpc_client.duplex(
            "/etcdserverpb.Watch/Watch", iter([create]), pb.WatchResponse, metadata=self._metadata
        )
        try:
            first = next(responses)
        except grpc.RpcError as error:
            return parse_rpc_error(error)[:2]
        responses.cancel()
        return first.created, first.canceled, first.cancel_reason

    def login(self, name: str, password: str) -> AuthClient:
        reply = self._grpc_client.call(
            f"{AUTH}Authenticate", pb.AuthenticateRequest(name=name, password=password), pb.AuthenticateResponse
        )
        return AuthClient(self._grpc_client, reply.token)

    def try_login(self, name: str, password: str) -> Any:
        return self.call(
            f"{AUTH}Authenticate", pb.AuthenticateRequest(name=name, password=password), pb.AuthenticateResponse
        )


def _range_op(key: bytes, end: bytes = b"") -> pb.RequestOp:
    return pb.RequestOp(request_range=pb.RangeRequest(key=key, range_end=end))


def manage_users_and_roles(client: AuthClient) -> Iterator[object]:
    yield client.auth("AuthEnable")
    yield client.auth("AuthDisable")
    yield client.try_login("root", "x")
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
    yield client.grant("r", READ_WRITE, b"b")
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


def access_keys_as_user(client: AuthClient) -> Iterator[object]:
    """Yields the results of requests with authentication enabled. Must run after `manage_users_and_roles`, which
    creates the user root and the role q."""
    for key in (b"a", b"b", b"c", b"d", b"m"):
        client.put(key, value=b"1")
    for kind, key, end in (
        (READ_WRITE, b"a", b"b"),
        (READ_WRITE, b"b", b"c"),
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
        client.txn(success=[_range_op(b"a")]),
        client.watch(b"a"),
    )
    yield client.auth("UserList"), client.auth("UserGet", name="a"), client.auth("RoleGet", role="q")
    yield (
        client.try_login("a", "y"),
        client.try_login("b", "x"),
    )
    yield AuthClient(client._grpc_client, "unknown.1").get(b"a")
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
    yield client.try_login("a", "x")
    new_login = client.login("a", "z")
    yield new_login.get(b"a")
    yield root.auth("UserDelete", name="a")
    yield new_login.get(b"a")
    yield root.auth("AuthDisable")
    yield client.get(b"a")


@pytest.mark.slow
@requires("etcd")
def test_auth_api_matches_etcd(both_clients: list[RawGrpcClient]) -> None:
    scenarios: tuple[Callable[[AuthClient], Iterator[object]], ...] = (manage_users_and_roles, access_keys_as_user)
    for scenario in scenarios:
        ours, theirs = (scenario(AuthClient(grpc_client)) for grpc_client in both_clients)
        mismatches = [
            f"{scenario.__name__}, step {number}: {actual!r}\n  etcd: {expected!r}"
            for number, (actual, expected) in enumerate(zip(ours, theirs, strict=True), 1)
            if actual != expected
        ]
        assert not mismatches, "\n".join(mismatches)


READER_TOKEN, OPERATOR_TOKEN = "a-reader-of-the-file", "an-operators-own-token"


def _enable_auth(client: AuthClient, *users: str) -> None:
    for name in ("root", *users):
        assert client.auth("UserAdd", name=name, password=f"{name}'s") == pb.AuthUserAddResponse()
    client.auth("UserGrantRole", user="root", role="root")
    client.auth("RoleAdd", name="r")
    client.grant("r", READ_WRITE, b"/a/", b"/a0")
    for name in users:
        client.auth("UserGrantRole", user=name, role="r")
    assert client.auth("AuthEnable") == pb.AuthEnableResponse()


@pytest.mark.slow
def test_token_valid_on_all_nodes_until_password_change(node: LocalNode, serve: Serve) -> None:
    first, second = (AuthClient(RawGrpcClient(f"127.0.0.1:{serve(node).port}")) for _ in range(2))
    _enable_auth(first, "a")
    root, user = first.login("root", "root's"), first.login("a", "a's")
    second_node_user = AuthClient(second._grpc_client, user._metadata[0][1])
    assert second_node_user.put(b"/a/k") == pb.PutResponse()
    assert second_node_user.put(b"/b/k") == ("PERMISSION_DENIED", "etcdserver: permission denied")
    root.auth("UserChangePassword", name="a", password="another")
    assert second_node_user.put(b"/a/k") == ("UNAUTHENTICATED", "etcdserver: invalid auth token")
    assert second.login("a", "another").put(b"/a/k") == pb.PutResponse()


@pytest.mark.slow
def test_access_file_permissions_still_apply_with_etcd_auth_enabled(node: LocalNode, serve: Serve) -> None:
    entries = [
        AccessFileEntry("reader", (hash_token(READER_TOKEN),), permissions=(parse_permission("keys: read /b/"),)),
        AccessFileEntry("anonymous", permissions=(parse_permission("keys: read /public/"),)),
    ]
    server = serve(
        node, policy_store=PolicyStore(TokenSet(OPERATOR_TOKEN, (OPERATOR_TOKEN,), anonymous=False), entries)
    )
    grpc_client = RawGrpcClient(f"127.0.0.1:{server.port}")
    anonymous, operator, reader = (
        AuthClient(grpc_client),
        AuthClient(grpc_client, OPERATOR_TOKEN),
        AuthClient(grpc_client, READER_TOKEN),
    )
    _enable_auth(operator, "a")
    assert operator.put(b"/b/k") == pb.PutResponse()
    assert reader.get(b"/b/k").count == 1
    assert reader.get(b"/a/k")[1] == "reader lacks the required permission `keys: read /a/k`"
    assert anonymous.get(b"/public/k") == pb.RangeResponse()
    user = anonymous.login("a", "a's")
    assert user.put(b"/a/k") == pb.PutResponse()
    assert user.get(b"/public/k")[0] == "PERMISSION_DENIED", "a user must have only the key ranges of its roles"
    assert anonymous.login("whoever", READER_TOKEN).get(b"/b/k").count == 1, (
        "an access token must still work as the password of any user name"
    )


@pytest.mark.slow
def test_enabling_auth_revokes_only_anonymous_key_and_admin_access(node: LocalNode, serve: Serve) -> None:
    """Nodes without tokens, and load balancers that write flows, must keep working when etcd authentication is
    enabled."""
    server = serve(node)
    policy_store = server._policy_store
    _enable_auth(AuthClient(RawGrpcClient(f"127.0.0.1:{server.port}")), "n1")
    for principal in (policy_store.policy.authenticate(""), policy_store.policy.authenticate("", ["n1"])):
        assert {PEER, LINK, WRITE_FLOWS, WRITE_STICKS, METRICS, ANY_PERMISSION} <= principal.satisfied
        assert not {ADMIN, ADMIN_READ_ONLY, READ_ALL_KEYS} & principal.satisfied
        principal.check_replication_access("dc2")
    assert policy_store.policy.authenticate("", ["root"]).is_admin, (
        "a certificate name must authenticate a user, like a password"
    )


@pytest.mark.slow
def test_write_authorized_before_revocation_is_rejected(node: LocalNode, serve: Serve) -> None:
    client = AuthClient(RawGrpcClient(f"127.0.0.1:{serve(node).port}"))
    _enable_auth(client, "a")
    root, user = client.login("root", "root's"), client.login("a", "a's")
    put = pb.PutRequest(key=b"/a/k").SerializeToString()
    revision = node.state.auth_store.revision
    kind, body = wrap_with_auth_revision(revision, CommandKind.KV_PUT, put)
    node.propose(kind, body, session=None).result(10)
    root.auth("RoleRevokePermission", role="r", key=b"/a/", range_end=b"/a0")
    with pytest.raises(InvalidArgument, match="revision of auth store is old"):
        node.propose(kind, body).result(10)
    assert user.put(b"/a/k") == ("PERMISSION_DENIED", "etcdserver: permission denied")


@pytest.mark.slow
def test_write_is_reauthorized_after_concurrent_auth_change(
    node: LocalNode, serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server reauthorizes and retries the write without reporting an error to the client."""
    client = AuthClient(RawGrpcClient(f"127.0.0.1:{serve(node).port}"))
    _enable_auth(client, "a")
    user, propose = client.login("a", "a's"), node.propose
    role = encode_auth_request(pb.AuthRoleAddRequest(name="other"))

    def propose_after_role_change(kind: CommandKind, body: bytes, **fields: Any) -> Any:
        monkeypatch.setattr(node, "propose", propose)
        propose(CommandKind.AUTH, role)
        return propose(kind, body, **fields)

    monkeypatch.setattr(node, "propose", propose_after_role_change)
    assert user.put(b"/a/k") == pb.PutResponse()
    assert "other" in node.state.auth_store.roles
    assert client.login("root", "root's").get(b"/a/k").kvs[0].version == 1


def test_watch_is_canceled_when_permission_is_revoked(node: LocalNode, serve: Serve) -> None:
    server = serve(node)
    client = AuthClient(RawGrpcClient(f"127.0.0.1:{server.port}"))
    _enable_auth(client, "a")
    root, user = client.login("root", "root's"), client.login("a", "a's")
    create = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"/a/", range_end=b"/a0"))
    requests: Queue[pb.WatchRequest] = Queue()
    requests.put(create)
    responses = user._grpc_client.duplex(
        "/etcdserverpb.Watch/Watch", iter(requests.get, None), pb.WatchResponse, metadata=user._metadata
    )
    assert next(responses).created
    root.put(b"/a/k")
    assert len(next(responses).events) == 1
    root.auth("UserRevokeRole", name="a", role="r")
    root.put(b"/a/secret")
    last = next(responses)
    assert (last.canceled, list(last.events)) == (True, [])
    responses.cancel()


def test_passwords_are_never_stored_or_logged(node: LocalNode, serve: Serve, tmp_path: Path) -> None:
    """Passwords must not appear in the Raft log, a snapshot, the audit log or the descriptions of log entries."""
    policy_store = PolicyStore()
    policy_store.audit.configure(to_log=False, file=tmp_path / "audit.log")
    client = AuthClient(RawGrpcClient(f"127.0.0.1:{serve(node, policy_store=policy_store).port}"))
    entries: list[bytes] = []
    apply = node.state_machine.apply
    node.state_machine.apply = lambda index, term, data: (entries.append(data), apply(index, term, data))[1]  # type: ignore[method-assign]
    client.auth("UserAdd", name="alice", password="correct horse")
    client.auth("UserChangePassword", name="alice", password="battery staple")
    policy_store.audit.close()
    _, content = node.save()
    audit = (tmp_path / "audit.log").read_text()
    lines = [
        text
        for data in entries
        for text in describe_entry(RaftEntry(1, 1, EntryKind.NORMAL, data), committed=True).commands
    ]
    assert lines == ["auth: user add alice", "auth: user change password alice"]
    assert '"what": "name: alice"' in audit
    password_hash = node.state.auth_store.users["alice"].password_hash
    stored_bytes = b"".join((*entries, *content))
    assert password_hash.encode() in stored_bytes
    for word in ("horse", "staple"):
        assert word.encode() not in stored_bytes
        assert word not in audit
    assert password_hash not in audit
    assert verify_password(password_hash, "correct horse") == ""
    assert hash_token(verify_password(password_hash, "battery staple")) in password_hash


def test_rejected_watch_response_has_header(node: LocalNode, serve: Serve) -> None:
    """The Go client reads the header of every response and panics if it is missing. The stream stays open for another
    attempt."""
    grpc_client = RawGrpcClient(f"127.0.0.1:{serve(node).port}")
    _enable_auth(AuthClient(grpc_client))
    watch_client = WatchClient(grpc_client)
    for _ in range(2):
        rejected = watch_client.create(key=b"k")
        assert (rejected.created, rejected.canceled, rejected.watch_id) == (True, True, -1)
        assert (rejected.header.member_id, rejected.header.revision) == (node.member.id, 1)
    watch_client.end()


LEASE = "/etcdserverpb.Lease/"
DENIED = ("PERMISSION_DENIED", "etcdserver: permission denied")


@pytest.fixture
def callers(server: GrpcServer) -> dict[str, AuthClient]:
    """Logged-in clients for root, a user who can write under `/a/`, a user who can only read there, and a user without
    a role. Lease 7 has the key `/a/k` attached, and lease 8 has no keys."""
    client = AuthClient(RawGrpcClient(f"127.0.0.1:{server.port}"))
    for name in ("root", "writer", "reader", "nobody"):
        client.auth("UserAdd", name=name, password=name)
    client.auth("UserGrantRole", user="root", role="root")
    for role, kind in (("writer", auth_pb2.Permission.READWRITE), ("reader", auth_pb2.Permission.READ)):
        client.auth("RoleAdd", name=role)
        client.grant(role, kind, b"/a/", b"/a0")
        client.auth("UserGrantRole", user=role, role=role)
    client.auth("AuthEnable")
    clients = {name: client.login(name, name) for name in ("root", "writer", "reader", "nobody")}
    for lease in (7, 8):
        clients["root"].call(f"{LEASE}LeaseGrant", pb.LeaseGrantRequest(ID=lease, TTL=100), pb.LeaseGrantResponse)
    clients["root"].put(b"/a/k", lease=7)
    clients["root"].grant("reader", auth_pb2.Permission.READWRITE, b"/r")
    return clients


def renew_lease(client: AuthClient, lease: int) -> Any:
    requests = iter([pb.LeaseKeepAliveRequest(ID=lease)])
    responses = client._grpc_client.duplex(
        f"{LEASE}LeaseKeepAlive", requests, pb.LeaseKeepAliveResponse, metadata=client._metadata
    )
    try:
        return next(responses).TTL
    except grpc.RpcError as error:
        return parse_rpc_error(error)[:2]


def list_leases(client: AuthClient, _lease: int) -> Any:
    reply = client.call(f"{LEASE}LeaseLeases", pb.LeaseLeasesRequest(), pb.LeaseLeasesResponse)
    return reply if isinstance(reply, tuple) else [entry.ID for entry in reply.leases]


def list_lease_keys(client: AuthClient, lease: int) -> Any:
    request = pb.LeaseTimeToLiveRequest(ID=lease, keys=True)
    reply = client.call(f"{LEASE}LeaseTimeToLive", request, pb.LeaseTimeToLiveResponse)
    return reply if isinstance(reply, tuple) else list(reply.keys)


def put_with_lease(client: AuthClient, lease: int) -> Any:
    reply = client.put(b"/r", lease=lease)
    return reply if isinstance(reply, tuple) else "put"


def put_in_nested_txn(client: AuthClient, lease: int) -> Any:
    operation = pb.RequestOp(request_put=pb.PutRequest(key=b"/r", lease=lease))
    inner = pb.RequestOp(request_txn=pb.TxnRequest(success=[operation]))
    reply = client.txn(success=[inner])
    return reply if isinstance(reply, tuple) else "put"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("action", "lease", "expected_by_user"),
    [
        (renew_lease, 7, {"root": 100, "writer": 100, "reader": DENIED, "nobody": DENIED}),
        (renew_lease, 8, {"root": 100, "writer": 100, "reader": 100, "nobody": 100}),
        (list_leases, 7, {"root": [7, 8], "writer": [7, 8], "reader": [7, 8], "nobody": DENIED}),
        (list_lease_keys, 7, {"root": [b"/a/k"], "writer": [b"/a/k"], "reader": [b"/a/k"], "nobody": DENIED}),
        (put_with_lease, 7, {"root": "put", "reader": DENIED}),
        (put_with_lease, 8, {"reader": "put", "nobody": DENIED}),
        (put_in_nested_txn, 7, {"root": "put", "reader": DENIED}),
        (put_in_nested_txn, 8, {"reader": "put", "nobody": DENIED}),
    ],
)
def test_lease_access_requires_permission_for_attached_keys(
    callers: dict[str, AuthClient],
    action: Callable[[AuthClient, int], Any],
    lease: int,
    expected_by_user: dict[str, Any],
) -> None:
    # Root goes last, because it attaches another key to the lease.
    for name, expected in reversed(expected_by_user.items()):
        assert action(callers[name], lease) == expected, name
