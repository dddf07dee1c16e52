"""Generates a scenario from a seed. The sets of keys, leases and users are small, so that steps interact."""

from collections.abc import Callable
from random import Random
from typing import Any, Final

from google.protobuf.message import Message

from rocinante.pb.etcd import auth_pb2, election_pb2, lock_pb2
from rocinante.pb.etcd import rpc_pb2 as pb
from tests.differential.etcd.steps import (
    BlockingCall,
    Cancel,
    Progress,
    RawPost,
    ReadEvents,
    Scenario,
    Step,
    UnaryCall,
    Watch,
)
from tests.differential.etcd.target import USERS

KEYS: Final = (b"a", b"a/1", b"a/2", b"ab", b"b", b"\xff", b"\0", b"q/7")
RANGE_ENDS: Final = (b"", b"", b"\0", b"a0", b"b", b"c", b"a")
VALUES: Final = (b"", b"1", b"2", b"22", b"\xff\0")
LEASES: Final = (7, 8, 0x7FFFFFFFFFFFFFFF, -3)
NAMES: Final = (b"q", b"p")
ROLES: Final = ("reader", "writer")
STEPS_MIN, STEPS_MAX = 4, 16
AUTH_FRACTION: Final = 0.2
"""The fraction of scenarios that enable authentication."""


def generate_scenario(seed: int) -> Scenario:
    rng = Random(f"alike {seed}")
    steps = rng.randint(STEPS_MIN, STEPS_MAX)
    if rng.random() < AUTH_FRACTION:
        return _generate_auth_scenario(rng, steps)
    return [_generate_step(rng) for _ in range(steps)] + [ReadEvents(), _read_all_keys()]


def _read_all_keys() -> Step:
    return UnaryCall("kv/range", pb.RangeRequest(key=b"\0", range_end=b"\0"))


def _generate_step(rng: Random) -> Step:
    (generate,) = rng.choices(tuple(_STEP_WEIGHTS), tuple(_STEP_WEIGHTS.values()))
    step: Step = generate(rng)
    return step


def _maybe(rng: Random, probability: float = 0.15) -> bool:
    return rng.random() < probability


def _pick_fields(rng: Random, probability: float, **choices: Any) -> dict[str, Any]:
    """Returns a random subset of the fields in `choices`, each with a randomly chosen value."""
    return {name: rng.choice(values) for name, values in choices.items() if _maybe(rng, probability)}


def _make_call_generator(method: str, generate_request: Callable[[Random], Message]) -> Callable[[Random], Step]:
    def step(rng: Random) -> Step:
        return UnaryCall(method, generate_request(rng), via_json=_maybe(rng, 0.3))

    return step


# --- keys


def _generate_put(rng: Random) -> pb.PutRequest:
    return pb.PutRequest(
        key=b"" if _maybe(rng, 0.03) else rng.choice(KEYS),
        value=rng.choice(VALUES),
        **_pick_fields(rng, 0.2, lease=LEASES, prev_kv=(True,)),
        **_pick_fields(rng, 0.1, ignore_value=(True,), ignore_lease=(True,)),
    )


def _generate_range(rng: Random) -> pb.RangeRequest:
    order, target = pb.RangeRequest.SortOrder.values(), pb.RangeRequest.SortTarget.values()
    revisions = tuple(range(-1, 12))
    return pb.RangeRequest(
        key=rng.choice(KEYS),
        range_end=rng.choice(RANGE_ENDS),
        **_pick_fields(rng, 0.3, limit=(1, 2, 3, -1), sort_order=order, sort_target=target, revision=revisions),
        **_pick_fields(rng, 0.1, serializable=(True,), keys_only=(True,), count_only=(True,)),
        **_pick_fields(rng, 0.07, min_mod_revision=revisions, max_mod_revision=revisions),
        **_pick_fields(rng, 0.07, min_create_revision=revisions, max_create_revision=revisions),
    )


def _generate_delete(rng: Random) -> pb.DeleteRangeRequest:
    fields = _pick_fields(rng, 0.3, prev_kv=(True,))
    return pb.DeleteRangeRequest(key=rng.choice(KEYS), range_end=rng.choice(RANGE_ENDS), **fields)


def _generate_compare(rng: Random) -> pb.Compare:
    target = rng.choice(("VERSION", "CREATE", "MOD", "VALUE", "LEASE"))
    operands: dict[str, dict[str, Any]] = {
        "VERSION": {"version": rng.randint(0, 2)},
        "CREATE": {"create_revision": rng.randint(0, 8)},
        "MOD": {"mod_revision": rng.randint(0, 8)},
        "VALUE": {"value": rng.choice(VALUES)},
        "LEASE": {"lease": rng.choice((0, *LEASES))},
    }
    operand = {} if _maybe(rng, 0.1) else operands[target]
    result = rng.choice(pb.Compare.CompareResult.keys())
    end = rng.choice(RANGE_ENDS) if _maybe(rng) else b""
    return pb.Compare(key=rng.choice(KEYS), range_end=end, target=target, result=result, **operand)


def _generate_operation(rng: Random, depth: int) -> pb.RequestOp:
    kind = rng.randrange(20)
    if kind < 9:
        return pb.RequestOp(request_put=_generate_put(rng))
    if kind < 14:
        return pb.RequestOp(request_range=_generate_range(rng))
    if kind < 17:
        return pb.RequestOp(request_delete_range=_generate_delete(rng))
    if kind < 19 and depth < 3:
        return pb.RequestOp(request_txn=_generate_txn(rng, depth + 1))
    return pb.RequestOp(request_range=pb.RangeRequest(key=b"a"))


def _generate_txn(rng: Random, depth: int = 0) -> pb.TxnRequest:
    def operations() -> list[pb.RequestOp]:
        return [_generate_operation(rng, depth) for _ in range(rng.randint(0, 3))]

    compares = [_generate_compare(rng) for _ in range(rng.choice((0, 1, 1, 2)))]
    return pb.TxnRequest(compare=compares, success=operations(), failure=operations())


def _generate_compaction(rng: Random) -> pb.CompactionRequest:
    return pb.CompactionRequest(revision=rng.randint(0, 9), physical=True)


def _generate_limit_request(rng: Random) -> Step:
    """Generates a request at or near the operation limit of a transaction or the size limit of a request."""
    count = rng.choice((127, 128, 129))
    if _maybe(rng, 0.5):
        operations = [pb.RequestOp(request_put=pb.PutRequest(key=b"m%d" % number)) for number in range(count)]
        return UnaryCall("kv/txn", pb.TxnRequest(success=operations), via_json=_maybe(rng))
    size = rng.choice((1_500_000, 1_572_864 - 100, 1_572_864, 1_600_000))
    return UnaryCall("kv/put", pb.PutRequest(key=b"large", value=bytes(size)), via_json=_maybe(rng, 0.3))


# --- leases


def _generate_lease_grant(rng: Random) -> pb.LeaseGrantRequest:
    return pb.LeaseGrantRequest(ID=rng.choice(LEASES), TTL=rng.choice((100, 100, 600, 9_000_000_001)))


def _generate_time_to_live(rng: Random) -> pb.LeaseTimeToLiveRequest:
    return pb.LeaseTimeToLiveRequest(ID=rng.choice(LEASES), keys=_maybe(rng, 0.7))


# --- watches


def _generate_watch(rng: Random) -> Step:
    filters = rng.sample(pb.WatchCreateRequest.FilterType.keys(), rng.choice((0, 0, 0, 1, 2)))
    request = pb.WatchCreateRequest(
        key=rng.choice((b"", *KEYS)),
        range_end=rng.choice(RANGE_ENDS),
        filters=filters,
        **_pick_fields(rng, 0.4, start_revision=(*range(1, 9), -1), prev_kv=(True,)),
        **_pick_fields(rng, 0.2, fragment=(True,), progress_notify=(True,), watch_id=(1, 2, 3)),
    )
    return Watch(rng.randrange(2), request)


# --- locks and elections


def _generate_lock(rng: Random) -> Step:
    return BlockingCall("lock/lock", lock_pb2.LockRequest(name=rng.choice(NAMES), lease=rng.choice(LEASES)))


def _generate_unlock(rng: Random) -> lock_pb2.UnlockRequest:
    return lock_pb2.UnlockRequest(key=b"%s/%x" % (rng.choice(NAMES), rng.choice(LEASES)))


def _generate_campaign(rng: Random) -> Step:
    request = election_pb2.CampaignRequest(name=rng.choice(NAMES), lease=rng.choice(LEASES), value=rng.choice(VALUES))
    return BlockingCall("election/campaign", request)


def _generate_leader_key(rng: Random) -> election_pb2.LeaderKey:
    name, lease = rng.choice(NAMES), rng.choice(LEASES)
    return election_pb2.LeaderKey(name=name, key=b"%s/%x" % (name, lease), rev=rng.randint(1, 6), lease=lease)


def _generate_proclaim(rng: Random) -> election_pb2.ProclaimRequest:
    return election_pb2.ProclaimRequest(leader=_generate_leader_key(rng), value=rng.choice(VALUES))


def _generate_resign(rng: Random) -> election_pb2.ResignRequest:
    return election_pb2.ResignRequest(leader=_generate_leader_key(rng))


# --- JSON bodies that no client library would send

_RAW_POSTS: Final = (
    RawPost.from_fields("kv/range", key="YQ==", new_field={"a": 1}),
    RawPost.from_fields("kv/put", key="YQ==", value="MQ==", lease=None),
    RawPost.from_fields("kv/range", key="YQ==", limit="2"),
    RawPost.from_fields("kv/range", key="YQ==", limit="two"),
    RawPost.from_fields("kv/range", key="a*"),
    RawPost.from_fields("kv/range", key="YQ==", sortOrder="DOWN"),
    RawPost.from_fields("kv/range", key="YQ==", sort_order=2, sortTarget="KEY", rangeEnd="Yg=="),
    RawPost.from_fields("kv/txn", compare=[{"key": "YQ==", "result": "MORE"}]),
    RawPost("kv/range", ""),
    RawPost("kv/range", "{"),
    RawPost("kv/range", "[]"),
    RawPost("kv/range", '"a"'),
    RawPost("kv/put", '{"key": "YQ==", "value": "MQ=="} more'),
    RawPost("lease/keepalive", '{"ID": 7}'),
    RawPost("lease/keepalive", '{"ID": "8"}'),
    RawPost("maintenance/alarm", "{}"),
)


def _generate_raw_post(rng: Random) -> Step:
    return rng.choice(_RAW_POSTS)


_STEP_WEIGHTS: Final[dict[Callable[[Random], Step], float]] = {
    _make_call_generator("kv/put", _generate_put): 12,
    _make_call_generator("kv/range", _generate_range): 10,
    _make_call_generator("kv/deleterange", _generate_delete): 4,
    _make_call_generator("kv/txn", _generate_txn): 10,
    _make_call_generator("kv/compaction", _generate_compaction): 1.5,
    _generate_limit_request: 0.3,
    _make_call_generator("lease/grant", _generate_lease_grant): 6,
    _make_call_generator("lease/revoke", lambda rng: pb.LeaseRevokeRequest(ID=rng.choice(LEASES))): 2,
    _make_call_generator("lease/timetolive", _generate_time_to_live): 3,
    _make_call_generator("lease/leases", lambda _: pb.LeaseLeasesRequest()): 1,
    _make_call_generator("lease/keepalive", lambda rng: pb.LeaseKeepAliveRequest(ID=rng.choice(LEASES))): 2,
    lambda rng: UnaryCall("maintenance/hashkv", pb.HashKVRequest(revision=rng.choice((0, 0, *range(9))))): 1,
    _generate_watch: 5,
    lambda rng: Cancel(rng.randrange(2), rng.randrange(4)): 1,
    lambda rng: Progress(rng.randrange(2)): 1,
    lambda _: ReadEvents(): 2,
    _generate_lock: 2,
    _make_call_generator("lock/unlock", _generate_unlock): 2,
    _generate_campaign: 2,
    _make_call_generator("election/proclaim", _generate_proclaim): 1,
    _make_call_generator("election/resign", _generate_resign): 1,
    _make_call_generator("election/leader", lambda rng: election_pb2.LeaderRequest(name=rng.choice(NAMES))): 1,
    _generate_raw_post: 2,
}


# --- users


def _generate_auth_scenario(rng: Random, steps: int) -> Scenario:
    """Generates a scenario with authentication enabled. Users with and without permissions run ordinary steps while the
    permissions change. The users themselves exist in every scenario."""
    scenario: Scenario = [UnaryCall("auth/role/add", pb.AuthRoleAddRequest(name=name)) for name in ROLES]
    scenario += [_generate_auth_step(rng, "") for _ in range(3)]
    scenario += [UnaryCall("auth/user/grant", pb.AuthUserGrantRoleRequest(user="root", role="root"))]
    scenario += [UnaryCall("auth/enable", pb.AuthEnableRequest())]
    for _ in range(steps):
        user = rng.choice(("root", *USERS, *USERS, ""))
        scenario.append(
            _generate_auth_step(rng, user) if _maybe(rng, 0.25) else _assign_user(_generate_step(rng), user)
        )
    return [*scenario, UnaryCall("kv/range", pb.RangeRequest(key=b"\0", range_end=b"\0"), user="root")]


def _assign_user(step: Step, user: str) -> Step:
    if isinstance(step, UnaryCall):
        return UnaryCall(step.method, step.request, user, step.via_json)
    if isinstance(step, Watch):
        return Watch(step.stream + 10 * ("root", *USERS, "").index(user), step.request, user)
    return UnaryCall("lease/leases", pb.LeaseLeasesRequest(), user)


def _generate_auth_step(rng: Random, caller: str) -> Step:
    user, role = rng.choice((*USERS, *USERS, "nobody")), rng.choice((*ROLES, *ROLES, "root", "none"))
    key, end = rng.choice(KEYS), rng.choice(RANGE_ENDS)
    kind = rng.choice(auth_pb2.Permission.Type.keys())
    method, request = rng.choice(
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
    return UnaryCall(method, request, caller, via_json=_maybe(rng, 0.3))
