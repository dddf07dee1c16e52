"""Tests for users and roles in the state machine: rejected changes and snapshots."""

import pytest

from rocinante.errors import InvalidArgument, ResourceExhausted
from rocinante.pb.etcd import auth_pb2
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.state import constants
from rocinante.state.auth_store import AuthStore, AuthUser, KeyGrant, encode_auth_request
from rocinante.state.command import CommandKind, wrap_with_auth_revision
from tests.unit.state.harness import Driver, copy_machine, state_digest, upgrade_driver

READ = auth_pb2.Permission.READ


def apply_auth_requests(driver: Driver, *requests: object) -> None:
    for request in requests:
        driver.do(CommandKind.AUTH, encode_auth_request(request))  # type: ignore[arg-type]


def driver_with_users() -> Driver:
    driver = Driver()
    upgrade_driver(driver)
    apply_auth_requests(
        driver,
        pb.AuthUserAddRequest(name="root", hashedPassword="h1"),
        pb.AuthUserAddRequest(name="a", options=auth_pb2.UserAddOptions(no_password=True)),
        pb.AuthRoleAddRequest(name="r"),
        pb.AuthRoleGrantPermissionRequest(name="r", perm=auth_pb2.Permission(permType=READ, key=b"b")),
        pb.AuthRoleGrantPermissionRequest(name="r", perm=auth_pb2.Permission(key=b"a", range_end=b"\0")),
        pb.AuthUserGrantRoleRequest(user="a", role="r"),
        pb.AuthUserGrantRoleRequest(user="root", role="root"),
        pb.AuthEnableRequest(),
    )
    return driver


def test_snapshot_includes_users_and_roles() -> None:
    driver = driver_with_users()
    other = copy_machine(driver.machine)
    assert other.auth_store == driver.machine.auth_store
    assert state_digest(other) == state_digest(driver.machine)
    assert other.auth_store == AuthStore(
        True,
        9,
        {"root": AuthUser("h1", ("root",)), "a": AuthUser("", ("r",))},
        {"r": (KeyGrant(b"a", b"\0", READ), KeyGrant(b"b", b"", READ))},
    )
    apply_auth_requests(driver, pb.AuthDisableRequest())
    assert state_digest(other) != state_digest(driver.machine)
    other.advance_index_and_revision(1000, 1000)
    assert other.auth_store.enabled, "a restored cluster keeps its auth state"


def test_auth_change_requires_hashed_password() -> None:
    driver = driver_with_users()
    for request in (
        pb.AuthUserAddRequest(name="b", password="typed"),
        pb.AuthUserAddRequest(name="b", password="typed", hashedPassword="h"),
        pb.AuthUserChangePasswordRequest(name="root"),
    ):
        with pytest.raises(InvalidArgument, match="hashedPassword"):
            apply_auth_requests(driver, request)


def test_users_roles_and_grants_beyond_limits_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    driver = driver_with_users()
    monkeypatch.setattr(constants, "USERS_MAX", 2)
    monkeypatch.setattr(constants, "ROLES_MAX", 1)
    monkeypatch.setattr(constants, "ROLE_GRANTS_MAX", 2)
    for request, message in (
        (pb.AuthUserAddRequest(name="b", hashedPassword="h"), "2 users"),
        (pb.AuthRoleAddRequest(name="s"), "1 roles"),
        (pb.AuthRoleGrantPermissionRequest(name="r", perm=auth_pb2.Permission(key=b"c")), "2 ranges"),
    ):
        with pytest.raises(ResourceExhausted, match=message):
            apply_auth_requests(driver, request)
    regrant = auth_pb2.Permission(permType=auth_pb2.Permission.WRITE, key=b"b")
    apply_auth_requests(driver, pb.AuthRoleGrantPermissionRequest(name="r", perm=regrant))
    with pytest.raises(InvalidArgument, match="at most 256"):
        apply_auth_requests(driver, pb.AuthRoleAddRequest(name="n" * 257))


def test_stale_auth_revision_is_retryable_within_session() -> None:
    """The command was rejected because the auth store had changed, so it was never executed."""
    driver = driver_with_users()
    driver.do(CommandKind.SESSION_OPEN, session=5)
    put = pb.PutRequest(key=b"k").SerializeToString()
    with pytest.raises(InvalidArgument, match="revision of auth store is old"):
        driver.do(*wrap_with_auth_revision(3, CommandKind.KV_PUT, put), session=5, seq=1)
    driver.do(*wrap_with_auth_revision(driver.machine.auth_store.revision, CommandKind.KV_PUT, put), session=5, seq=1)
    driver.do(*wrap_with_auth_revision(3, CommandKind.KV_PUT, put), session=5, seq=1)
    assert driver.machine.kv_range(pb.RangeRequest(key=b"k")).kvs[0].version == 1


def test_nested_or_truncated_auth_wrapper_is_rejected() -> None:
    driver = driver_with_users()
    inner = wrap_with_auth_revision(driver.machine.auth_store.revision, CommandKind.KV_PUT, b"")[1]
    body = driver.machine.auth_store.revision.to_bytes(8) + bytes((CommandKind.AS_OF,)) + inner
    for bad in (body, b"", b"123"):
        with pytest.raises(InvalidArgument):
            driver.do(CommandKind.AS_OF, bad)
