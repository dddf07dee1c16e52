"""Tests for users and roles in the state machine: rejected changes and snapshots."""

from __future__ import annotations

import pytest

from rocinante.errors import InvalidArgument, ResourceExhausted
from rocinante.pb.etcd import auth_pb2
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.state import bounds
from rocinante.state.auth_store import Accounts, Grant, User, encode_change
from rocinante.state.command import Kind, as_of
from tests.unit.state.harness import Driver, copy, digest, moved_on

READ = auth_pb2.Permission.READ


def changed(driver: Driver, *requests: object) -> None:
    for request in requests:
        driver.do(Kind.AUTH, encode_change(request))  # type: ignore[arg-type]


def filled() -> Driver:
    driver = Driver()
    moved_on(driver)
    changed(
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


def test_a_snapshot_has_them() -> None:
    driver = filled()
    other = copy(driver.machine)
    assert other.accounts == driver.machine.accounts
    assert digest(other) == digest(driver.machine)
    assert other.accounts == Accounts(
        True,
        9,
        {"root": User("h1", ("root",)), "a": User("", ("r",))},
        {"r": (Grant(b"a", b"\0", READ), Grant(b"b", b"", READ))},
    )
    changed(driver, pb.AuthDisableRequest())
    assert digest(other) != digest(driver.machine)
    other.skip(1000, 1000)
    assert other.accounts.enabled, "a restored cluster keeps its auth state"


def test_a_password_never_comes_as_it_was_typed() -> None:
    driver = filled()
    for request in (
        pb.AuthUserAddRequest(name="b", password="typed"),
        pb.AuthUserAddRequest(name="b", password="typed", hashedPassword="h"),
        pb.AuthUserChangePasswordRequest(name="root"),
    ):
        with pytest.raises(InvalidArgument, match="hashedPassword"):
            changed(driver, request)


def test_bounds(monkeypatch: pytest.MonkeyPatch) -> None:
    driver = filled()
    monkeypatch.setattr(bounds, "USERS_MAX", 2)
    monkeypatch.setattr(bounds, "ROLES_MAX", 1)
    monkeypatch.setattr(bounds, "ROLE_GRANTS_MAX", 2)
    for request, what in (
        (pb.AuthUserAddRequest(name="b", hashedPassword="h"), "2 users"),
        (pb.AuthRoleAddRequest(name="s"), "1 roles"),
        (pb.AuthRoleGrantPermissionRequest(name="r", perm=auth_pb2.Permission(key=b"c")), "2 ranges"),
    ):
        with pytest.raises(ResourceExhausted, match=what):
            changed(driver, request)
    again = auth_pb2.Permission(permType=auth_pb2.Permission.WRITE, key=b"b")
    changed(driver, pb.AuthRoleGrantPermissionRequest(name="r", perm=again))
    with pytest.raises(InvalidArgument, match="at most 256"):
        changed(driver, pb.AuthRoleAddRequest(name="n" * 257))


def test_a_users_command_under_a_clients_session_may_come_again() -> None:
    """The command was rejected because the auth store had changed, so it was never executed."""
    driver = filled()
    driver.do(Kind.SESSION_OPEN, session=5)
    put = pb.PutRequest(key=b"k").SerializeToString()
    with pytest.raises(InvalidArgument, match="revision of auth store is old"):
        driver.do(*as_of(3, Kind.KV_PUT, put), session=5, seq=1)
    driver.do(*as_of(driver.machine.accounts.revision, Kind.KV_PUT, put), session=5, seq=1)
    driver.do(*as_of(3, Kind.KV_PUT, put), session=5, seq=1)
    assert driver.machine.kv_range(pb.RangeRequest(key=b"k")).kvs[0].version == 1


def test_a_users_command_within_another_one_is_none() -> None:
    driver = filled()
    inner = as_of(driver.machine.accounts.revision, Kind.KV_PUT, b"")[1]
    body = driver.machine.accounts.revision.to_bytes(8) + bytes((Kind.AS_OF,)) + inner
    for bad in (body, b"", b"123"):
        with pytest.raises(InvalidArgument):
            driver.do(Kind.AS_OF, bad)
