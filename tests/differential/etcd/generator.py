"""Generates a scenario from a seed. The sets of keys, leases and users are small, so that steps interact."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any, Final

from google.protobuf.message import Message

from rocinante.pb.etcd import auth_pb2, election_pb2, lock_pb2
from rocinante.pb.etcd import rpc_pb2 as pb
from tests.differential.etcd.steps import Ask, Cancel, Life, Post, Progress, Queue, Read, Step, Watch
from tests.differential.etcd.target import USERS

KEYS: Final = (b"a", b"a/1", b"a/2", b"ab", b"b", b"\xff", b"\0", b"q/7")
ENDS: Final = (b"", b"", b"\0", b"a0", b"b", b"c", b"a")
VALUES: Final = (b"", b"1", b"2", b"22", b"\xff\0")
LEASES: Final = (7, 8, 0x7FFFFFFFFFFFFFFF, -3)
NAMES: Final = (b"q", b"p")
ROLES: Final = ("reader", "writer")
STEPS_MIN, STEPS_MAX = 4, 16
WITH_USERS: Final = 0.2
"""The fraction of scenarios that enable authentication."""


def draw(seed: int) -> Life:
    chance = Random(f"alike {seed}")
    steps = chance.randint(STEPS_MIN, STEPS_MAX)
    if chance.random() < WITH_USERS:
        return _with_users(chance, steps)
    return [_step(chance) for _ in range(steps)] + [Read(), _everything()]


def _everything() -> Step:
    return Ask("kv/range", pb.RangeRequest(key=b"\0", range_end=b"\0"))


def _step(chance: Random) -> Step:
    (made,) = chance.choices(tuple(_STEPS), tuple(_STEPS.values()))
    step: Step = made(chance)
    return step


def _maybe(chance: Random, likely: float = 0.15) -> bool:
    return chance.random() < likely


def _some(chance: Random, likely: float, **choices: Any) -> dict[str, Any]:
    """Returns a random subset of the fields in `choices`, each with a randomly chosen value."""
    return {name: chance.choice(values) for name, values in choices.items() if _maybe(chance, likely)}


def _ask(method: str, draw_request: Callable[[Random], Message]) -> Callable[[Random], Step]:
    def step(chance: Random) -> Step:
        return Ask(method, draw_request(chance), by_json=_maybe(chance, 0.3))

    return step


# --- keys


def _put(chance: Random) -> pb.PutRequest:
    return pb.PutRequest(
        key=b"" if _maybe(chance, 0.03) else chance.choice(KEYS),
        value=chance.choice(VALUES),
        **_some(chance, 0.2, lease=LEASES, prev_kv=(True,)),
        **_some(chance, 0.1, ignore_value=(True,), ignore_lease=(True,)),
    )


def _range(chance: Random) -> pb.RangeRequest:
    order, target = pb.RangeRequest.SortOrder.values(), pb.RangeRequest.SortTarget.values()
    revisions = tuple(range(-1, 12))
    return pb.RangeRequest(
        key=chance.choice(KEYS),
        range_end=chance.choice(ENDS),
        **_some(chance, 0.3, limit=(1, 2, 3, -1), sort_order=order, sort_target=target, revision=revisions),
        **_some(chance, 0.1, serializable=(True,), keys_only=(True,), count_only=(True,)),
        **_some(chance, 0.07, min_mod_revision=revisions, max_mod_revision=revisions),
        **_some(chance, 0.07, min_create_revision=revisions, max_create_revision=revisions),
    )


def _delete(chance: Random) -> pb.DeleteRangeRequest:
    more = _some(chance, 0.3, prev_kv=(True,))
    return pb.DeleteRangeRequest(key=chance.choice(KEYS), range_end=chance.choice(ENDS), **more)


def _compare(chance: Random) -> pb.Compare:
    target = chance.choice(("VERSION", "CREATE", "MOD", "VALUE", "LEASE"))
    operands: dict[str, dict[str, Any]] = {
        "VERSION": {"version": chance.randint(0, 2)},
        "CREATE": {"create_revision": chance.randint(0, 8)},
        "MOD": {"mod_revision": chance.randint(0, 8)},
        "VALUE": {"value": chance.choice(VALUES)},
        "LEASE": {"lease": chance.choice((0, *LEASES))},
    }
    operand = {} if _maybe(chance, 0.1) else operands[target]
    result = chance.choice(pb.Compare.CompareResult.keys())
    end = chance.choice(ENDS) if _maybe(chance) else b""
    return pb.Compare(key=chance.choice(KEYS), range_end=end, target=target, result=result, **operand)


def _operation(chance: Random, depth: int) -> pb.RequestOp:
    kind = chance.randrange(20)
    if kind < 9:
        return pb.RequestOp(request_put=_put(chance))
    if kind < 14:
        return pb.RequestOp(request_range=_range(chance))
    if kind < 17:
        return pb.RequestOp(request_delete_range=_delete(chance))
    if kind < 19 and depth < 3:
        return pb.RequestOp(request_txn=_txn(chance, depth + 1))
    return pb.RequestOp(request_range=pb.RangeRequest(key=b"a"))


def _txn(chance: Random, depth: int = 0) -> pb.TxnRequest:
    def operations() -> list[pb.RequestOp]:
        return [_operation(chance, depth) for _ in range(chance.randint(0, 3))]

    compares = [_compare(chance) for _ in range(chance.choice((0, 1, 1, 2)))]
    return pb.TxnRequest(compare=compares, success=operations(), failure=operations())


def _compact(chance: Random) -> pb.CompactionRequest:
    return pb.CompactionRequest(revision=chance.randint(0, 9), physical=True)


def _many(chance: Random) -> Step:
    """Generates a request at or near the operation limit of a transaction or the size limit of a request."""
    count = chance.choice((127, 128, 129))
    if _maybe(chance, 0.5):
        operations = [pb.RequestOp(request_put=pb.PutRequest(key=b"m%d" % number)) for number in range(count)]
        return Ask("kv/txn", pb.TxnRequest(success=operations), by_json=_maybe(chance))
    size = chance.choice((1_500_000, 1_572_864 - 100, 1_572_864, 1_600_000))
    return Ask("kv/put", pb.PutRequest(key=b"large", value=bytes(size)), by_json=_maybe(chance, 0.3))


# --- leases


def _grant(chance: Random) -> pb.LeaseGrantRequest:
    return pb.LeaseGrantRequest(ID=chance.choice(LEASES), TTL=chance.choice((100, 100, 600, 9_000_000_001)))


def _left(chance: Random) -> pb.LeaseTimeToLiveRequest:
    return pb.LeaseTimeToLiveRequest(ID=chance.choice(LEASES), keys=_maybe(chance, 0.7))


# --- watches


def _watch(chance: Random) -> Step:
    filters = chance.sample(pb.WatchCreateRequest.FilterType.keys(), chance.choice((0, 0, 0, 1, 2)))
    request = pb.WatchCreateRequest(
        key=chance.choice((b"", *KEYS)),
        range_end=chance.choice(ENDS),
        filters=filters,
        **_some(chance, 0.4, start_revision=(*range(1, 9), -1), prev_kv=(True,)),
        **_some(chance, 0.2, fragment=(True,), progress_notify=(True,), watch_id=(1, 2, 3)),
    )
    return Watch(chance.randrange(2), request)


# --- locks and elections


def _lock(chance: Random) -> Step:
    return Queue("lock/lock", lock_pb2.LockRequest(name=chance.choice(NAMES), lease=chance.choice(LEASES)))


def _unlock(chance: Random) -> lock_pb2.UnlockRequest:
    return lock_pb2.UnlockRequest(key=b"%s/%x" % (chance.choice(NAMES), chance.choice(LEASES)))


def _campaign(chance: Random) -> Step:
    request = election_pb2.CampaignRequest(
        name=chance.choice(NAMES), lease=chance.choice(LEASES), value=chance.choice(VALUES)
    )
    return Queue("election/campaign", request)


def _leader_key(chance: Random) -> election_pb2.LeaderKey:
    name, lease = chance.choice(NAMES), chance.choice(LEASES)
    return election_pb2.LeaderKey(name=name, key=b"%s/%x" % (name, lease), rev=chance.randint(1, 6), lease=lease)


def _proclaim(chance: Random) -> election_pb2.ProclaimRequest:
    return election_pb2.ProclaimRequest(leader=_leader_key(chance), value=chance.choice(VALUES))


def _resign(chance: Random) -> election_pb2.ResignRequest:
    return election_pb2.ResignRequest(leader=_leader_key(chance))


# --- JSON bodies that no client library would send

_BODIES: Final = (
    Post.of("kv/range", key="YQ==", new_field={"a": 1}),
    Post.of("kv/put", key="YQ==", value="MQ==", lease=None),
    Post.of("kv/range", key="YQ==", limit="2"),
    Post.of("kv/range", key="YQ==", limit="two"),
    Post.of("kv/range", key="a*"),
    Post.of("kv/range", key="YQ==", sortOrder="DOWN"),
    Post.of("kv/range", key="YQ==", sort_order=2, sortTarget="KEY", rangeEnd="Yg=="),
    Post.of("kv/txn", compare=[{"key": "YQ==", "result": "MORE"}]),
    Post("kv/range", ""),
    Post("kv/range", "{"),
    Post("kv/range", "[]"),
    Post("kv/range", '"a"'),
    Post("kv/put", '{"key": "YQ==", "value": "MQ=="} more'),
    Post("lease/keepalive", '{"ID": 7}'),
    Post("lease/keepalive", '{"ID": "8"}'),
    Post("maintenance/alarm", "{}"),
)


def _body(chance: Random) -> Step:
    return chance.choice(_BODIES)


_STEPS: Final[dict[Callable[[Random], Step], float]] = {
    _ask("kv/put", _put): 12,
    _ask("kv/range", _range): 10,
    _ask("kv/deleterange", _delete): 4,
    _ask("kv/txn", _txn): 10,
    _ask("kv/compaction", _compact): 1.5,
    _many: 0.3,
    _ask("lease/grant", _grant): 6,
    _ask("lease/revoke", lambda chance: pb.LeaseRevokeRequest(ID=chance.choice(LEASES))): 2,
    _ask("lease/timetolive", _left): 3,
    _ask("lease/leases", lambda _: pb.LeaseLeasesRequest()): 1,
    _ask("lease/keepalive", lambda chance: pb.LeaseKeepAliveRequest(ID=chance.choice(LEASES))): 2,
    lambda chance: Ask("maintenance/hashkv", pb.HashKVRequest(revision=chance.choice((0, 0, *range(9))))): 1,
    _watch: 5,
    lambda chance: Cancel(chance.randrange(2), chance.randrange(4)): 1,
    lambda chance: Progress(chance.randrange(2)): 1,
    lambda _: Read(): 2,
    _lock: 2,
    _ask("lock/unlock", _unlock): 2,
    _campaign: 2,
    _ask("election/proclaim", _proclaim): 1,
    _ask("election/resign", _resign): 1,
    _ask("election/leader", lambda chance: election_pb2.LeaderRequest(name=chance.choice(NAMES))): 1,
    _body: 2,
}


# --- users


def _with_users(chance: Random, steps: int) -> Life:
    """Generates a scenario with authentication enabled. Users with and without permissions run ordinary steps while the
    permissions change. The users themselves exist in every scenario."""
    life: Life = [Ask("auth/role/add", pb.AuthRoleAddRequest(name=name)) for name in ROLES]
    life += [_change(chance, "") for _ in range(3)]
    life += [Ask("auth/user/grant", pb.AuthUserGrantRoleRequest(user="root", role="root"))]
    life += [Ask("auth/enable", pb.AuthEnableRequest())]
    for _ in range(steps):
        user = chance.choice(("root", *USERS, *USERS, ""))
        life.append(_change(chance, user) if _maybe(chance, 0.25) else _by(_step(chance), user))
    return [*life, Ask("kv/range", pb.RangeRequest(key=b"\0", range_end=b"\0"), user="root")]


def _by(step: Step, user: str) -> Step:
    if isinstance(step, Ask):
        return Ask(step.method, step.request, user, step.by_json)
    if isinstance(step, Watch):
        return Watch(step.stream + 10 * ("root", *USERS, "").index(user), step.request, user)
    return Ask("lease/leases", pb.LeaseLeasesRequest(), user)


def _change(chance: Random, by: str) -> Step:
    user, role = chance.choice((*USERS, *USERS, "nobody")), chance.choice((*ROLES, *ROLES, "root", "none"))
    key, end = chance.choice(KEYS), chance.choice(ENDS)
    kind = chance.choice(auth_pb2.Permission.Type.keys())
    method, request = chance.choice(
        (
            ("auth/user/grant", pb.AuthUserGrantRoleRequest(user=user, role=role)),
            ("auth/user/grant", pb.AuthUserGrantRoleRequest(user=user, role=role)),
            ("auth/user/revoke", pb.AuthUserRevokeRoleRequest(name=user, role=role)),
            ("auth/role/grant", pb.AuthRoleGrantPermissionRequest(
                name=role, perm=auth_pb2.Permission(key=key, range_end=end, permType=kind))),
            ("auth/role/grant", pb.AuthRoleGrantPermissionRequest(
                name=role, perm=auth_pb2.Permission(key=key, range_end=end, permType=kind))),
            ("auth/role/revoke", pb.AuthRoleRevokePermissionRequest(role=role, key=key, range_end=end)),
            ("auth/role/get", pb.AuthRoleGetRequest(role=role)),
            ("auth/user/get", pb.AuthUserGetRequest(name=user)),
            ("auth/user/list", pb.AuthUserListRequest()),
            ("auth/role/list", pb.AuthRoleListRequest()),
            ("auth/user/add", pb.AuthUserAddRequest(name=user, options=auth_pb2.UserAddOptions(no_password=True))),
            ("auth/role/delete", pb.AuthRoleDeleteRequest(role=role)),
        )
    )  # fmt: skip
    return Ask(method, request, by, by_json=_maybe(chance, 0.3))
