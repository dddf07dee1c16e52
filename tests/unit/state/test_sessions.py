"""Tests for client sessions: at-most-once execution and resource limits."""

from functools import partial
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante import limits
from rocinante.errors import InvalidArgument, OutOfRange, RocinanteError, SessionExpired
from rocinante.pb.etcd import rpc_pb2
from rocinante.state import constants
from rocinante.state.command import CommandKind, LogCommand
from rocinante.state.sessions import SessionTable
from tests.unit.state.harness import Driver, copy_machine, state_digest

SESSION = 0x51


@pytest.fixture
def driver() -> Driver:
    result = Driver()
    result.do(CommandKind.SESSION_OPEN, session=SESSION)
    return result


def encode_put(key: bytes, value: bytes = b"", **fields: bool | int) -> bytes:
    return rpc_pb2.PutRequest(key=key, value=value, **fields).SerializeToString()  # type: ignore[arg-type]


def test_mutating_result_leaves_cached_outcome_unchanged(driver: Driver) -> None:
    first = driver.do(CommandKind.KV_PUT, encode_put(b"a"), SESSION, 1)
    assert isinstance(first, rpc_pb2.PutResponse)
    first.header.member_id = 99
    retried = driver.do(CommandKind.KV_PUT, encode_put(b"a"), SESSION, 1)
    assert isinstance(retried, rpc_pb2.PutResponse)
    assert retried.header.member_id == 0


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        (CommandKind.KV_DELETE, rpc_pb2.DeleteRangeRequest(key=b"a", prev_kv=True).SerializeToString()),
        (
            CommandKind.KV_TXN,
            rpc_pb2.TxnRequest(success=[rpc_pb2.RequestOp(request_range={"key": b"a"})]).SerializeToString(),
        ),
        (CommandKind.KV_COMPACT, rpc_pb2.CompactionRequest(revision=2).SerializeToString()),
        (CommandKind.FLOW_DELETE, b"\0\0\0\0\0"),
        (CommandKind.CLOCK, (5).to_bytes(8)),
        (CommandKind.KV_PUT, encode_put(b"")),
        (CommandKind.KV_PUT, encode_put(b"a", lease=1)),
        (CommandKind.KV_COMPACT, rpc_pb2.CompactionRequest(revision=77).SerializeToString()),
        (CommandKind.FLOW_PUT, b"\3dc1nonsense"),
        (CommandKind.KV_TXN, b"\xff\xff"),
        (200, b""),
    ],
)
def test_every_outcome_type_is_cached(driver: Driver, kind: int, body: bytes) -> None:
    driver.put(b"a", b"1")
    outcomes = []
    for machine in (driver, Driver(copy_machine(driver.machine))):
        data = _encode_raw_entry(kind, body, seq=1)
        first = machine.machine.apply(50, 1, data).outcomes[0].result
        retried = machine.machine.apply(51, 1, data).outcomes[0].result
        restored = copy_machine(machine.machine).apply(52, 1, data).outcomes[0].result
        outcomes += [first, retried, restored]
    assert len({_comparison_key(outcome) for outcome in outcomes}) == 1


def _encode_raw_entry(kind: int, body: bytes, seq: int) -> bytes:
    command = bytes((kind,)) + SESSION.to_bytes(8) + seq.to_bytes(8) + bytes(8) + body
    return len(command).to_bytes(4) + command


def _comparison_key(outcome: object) -> tuple[str, str]:
    text = outcome.message if isinstance(outcome, RocinanteError) else str(outcome)
    field = outcome.field if isinstance(outcome, InvalidArgument) else ""
    return type(outcome).__name__ + field, text


def test_command_with_unknown_session_is_rejected() -> None:
    driver = Driver()
    with pytest.raises(SessionExpired, match="0000000000000051 is not known"):
        driver.do(CommandKind.KV_PUT, encode_put(b"a"), SESSION, 1)
    assert driver.machine.revision == 1


def test_retry_of_acknowledged_command_is_rejected(driver: Driver) -> None:
    for seq in (1, 2, 3):
        driver.do(CommandKind.KV_PUT, encode_put(b"a"), SESSION, seq)
    driver.do(CommandKind.KV_PUT, encode_put(b"a"), SESSION, 4, ack=3)
    assert driver.machine.sizes()["session_results"] == 2
    for seq in (1, 2):
        with pytest.raises(SessionExpired, match="no longer kept"):
            driver.do(CommandKind.KV_PUT, encode_put(b"a"), SESSION, seq)
    driver.do(CommandKind.KV_PUT, encode_put(b"a"), SESSION, 3)
    assert driver.machine.revision == 5


def test_zero_seq_or_session_is_rejected(driver: Driver) -> None:
    with pytest.raises(InvalidArgument, match=r"^seq: "):
        driver.do(CommandKind.KV_PUT, encode_put(b"a"), SESSION, 0)
    with pytest.raises(InvalidArgument, match=r"^session: "):
        driver.do(CommandKind.SESSION_OPEN)


def test_reopen_keeps_outcomes_and_close_drops_them(driver: Driver) -> None:
    driver.do(CommandKind.KV_PUT, encode_put(b"a"), SESSION, 1)
    driver.do(CommandKind.SESSION_OPEN, session=SESSION)
    driver.do(CommandKind.KV_PUT, encode_put(b"a"), SESSION, 1)
    assert driver.machine.revision == 2
    driver.do(CommandKind.SESSION_CLOSE, session=SESSION)
    driver.do(CommandKind.SESSION_CLOSE, session=SESSION)
    assert driver.machine.sizes()["session_result_bytes"] == 0
    with pytest.raises(SessionExpired):
        driver.do(CommandKind.KV_PUT, encode_put(b"a"), SESSION, 2)


def test_session_evicts_oldest_cached_results_beyond_limit(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "SESSION_WINDOW_MAX", 3)
    for seq in (1, 2, 3, 4, 5):
        driver.do(CommandKind.KV_PUT, encode_put(b"a"), SESSION, seq)
    assert driver.machine.sizes()["session_results"] == 3
    with pytest.raises(SessionExpired):
        driver.do(CommandKind.KV_PUT, encode_put(b"a"), SESSION, 2)
    driver.do(CommandKind.KV_PUT, encode_put(b"a"), SESSION, 3)
    assert driver.machine.revision == 6


def test_total_result_size_is_limited(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "SESSION_RESULT_BYTES_MAX", 5000)
    driver.do(CommandKind.SESSION_OPEN, session=2)
    driver.put(b"a", bytes(1000))
    for seq in range(1, 4):
        driver.do(CommandKind.KV_PUT, encode_put(b"a", bytes(1000), prev_kv=True), SESSION, seq)
        driver.do(CommandKind.KV_PUT, encode_put(b"a", bytes(1000), prev_kv=True), 2, seq)
    sizes = driver.machine.sizes()
    assert 3000 < sizes["session_result_bytes"] <= 5000
    for session in (SESSION, 2):
        with pytest.raises(SessionExpired):
            driver.do(CommandKind.KV_PUT, encode_put(b"a"), session, 1)
        driver.do(CommandKind.KV_PUT, encode_put(b"a"), session, 3)
    assert driver.machine.revision == 8


def test_retry_fails_if_result_was_too_large(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "SESSION_SINGLE_RESULT_BYTES_MAX", 500)
    driver.put(b"a", bytes(1000))
    driver.do(CommandKind.KV_PUT, encode_put(b"a", b"new", prev_kv=True), SESSION, 1)
    with pytest.raises(SessionExpired, match="was carried out"):
        driver.do(CommandKind.KV_PUT, encode_put(b"a", b"new", prev_kv=True), SESSION, 1)
    assert driver.machine.revision == 3


def test_session_limit_evicts_least_recently_used(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "SESSIONS_MAX", 3)
    driver = Driver()
    for session in (1, 2, 3):
        driver.do(CommandKind.SESSION_OPEN, session=session)
    driver.do(CommandKind.KV_PUT, encode_put(b"a"), 1, 1)
    driver.do(CommandKind.SESSION_OPEN, session=4)
    assert [driver.machine.has_session(session) for session in (1, 2, 3, 4)] == [True, False, True, True]
    assert driver.machine.sessions_count() == 3


def test_idle_sessions_expire_by_cluster_time() -> None:
    driver, idle = Driver(), limits.SESSION_IDLE_MS_MAX
    driver.clock(1_000)
    for session in (1, 2):
        driver.do(CommandKind.SESSION_OPEN, session=session)
    driver.clock(2_000)
    driver.do(CommandKind.KV_PUT, encode_put(b"a"), 1, 1)
    driver.clock(1_000 + idle)
    assert driver.machine.sessions_count() == 2
    driver.clock(1_001 + idle)
    assert [driver.machine.has_session(session) for session in (1, 2)] == [True, False]
    driver.clock(5)
    assert driver.machine.now_ms == 1_001 + idle, "cluster time never goes backward"
    driver.clock(2_001 + idle)
    assert driver.machine.sessions_count() == 0


@given(st.data())
def test_each_command_executes_at_most_once(data: st.DataObject) -> None:
    """With retries, concurrent sequence numbers, acks, a small window and snapshots, each put is applied at most once,
    and a successful retry returns the original result."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "SESSION_WINDOW_MAX", 4)
        patch.setattr(constants, "SESSION_RESULT_BYTES_MAX", 8 * 200)
        patch.setattr(constants, "SESSIONS_MAX", 2)
        driver = Driver()
        results: dict[tuple[int, int], object] = {}
        generation = dict.fromkeys((1, 2, 3), 0)
        steps = st.tuples(st.sampled_from([1, 2, 3]), st.integers(0, 8), st.integers(0, 8))
        for session, seq, ack in data.draw(st.lists(steps, min_size=30, max_size=60)):
            if seq == 0:
                if not driver.machine.has_session(session):
                    generation[session] += 1
                driver.do(CommandKind.SESSION_OPEN, session=session)
                continue
            if seq == 8 and ack == 8:
                driver = Driver(copy_machine(driver.machine))
                continue
            name = (session * 1000 + generation[session], seq)
            outcome = driver.outcome(CommandKind.KV_PUT, encode_put(b"%d-%d" % name), session, seq, min(ack, seq))
            if isinstance(outcome, SessionExpired):
                continue
            assert results.setdefault(name, outcome) == outcome
        response = driver.machine.kv_range(rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0"))
        assert {pair.key for pair in response.kvs} == {b"%d-%d" % name for name in results}
        assert all(pair.version == 1 for pair in response.kvs)
        assert state_digest(copy_machine(driver.machine)) == state_digest(driver.machine)


def test_retry_returns_cached_error_despite_state_change(driver: Driver) -> None:
    request = encode_put(b"a", ignore_value=True)
    for _ in range(2):
        with pytest.raises(InvalidArgument, match="key not found"):
            driver.do(CommandKind.KV_PUT, request, SESSION, 1)
        driver.put(b"a")
    compact = rpc_pb2.CompactionRequest(revision=9).SerializeToString()
    for _ in range(2):
        with pytest.raises(OutOfRange, match="future"):
            driver.do(CommandKind.KV_COMPACT, compact, SESSION, 2)
        for _ in range(9):
            driver.put(b"a")


def test_active_session_survives_large_clock_jumps() -> None:
    """A new cluster's time starts at 0, so its first clock command must not expire the sessions opened before it."""
    driver, idle = Driver(), limits.SESSION_IDLE_MS_MAX
    wall_ms = 1_800_000_000_000
    driver.do(CommandKind.SESSION_OPEN, session=1)
    driver.clock(wall_ms)
    assert driver.machine.sessions_count() == 1
    driver.clock(wall_ms + 60_000)
    driver.do(CommandKind.SESSION_OPEN, session=2)
    driver.clock(wall_ms + 3 * idle)
    assert driver.machine.sessions_count() == 1, "the unused session has expired"
    driver.clock(wall_ms + 4 * idle)
    assert driver.machine.sessions_count() == 1, "a session expires only after more than one hour of idleness"
    driver.clock(wall_ms + 4 * idle + 1)
    assert driver.machine.sessions_count() == 0


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_batched_outcomes_are_cached_like_single_ones(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "SESSION_WINDOW_MAX", 8)
    monkeypatch.setattr(constants, "SESSION_RESULT_BYTES_MAX", 30 * constants.SESSION_OUTCOME_OVERHEAD_BYTES)
    rng, batched, single = Random(seed), SessionTable(), SessionTable()
    paths_taken = set()
    for now_ms in range(1000):
        session, seq = rng.randrange(1, 5), rng.randrange(1, 10) + now_ms // 4
        ack, outcomes = rng.randrange(seq + 2), [b"%d" % now_ms] * rng.randrange(1, 12)
        if rng.random() < 0.1:
            for table in (batched, single):
                table.open(session, now_ms)
        are_new = batched.are_commands_new(session, seq, ack)
        paths_taken.add(are_new)
        (batched.cache_outcomes if are_new else partial(cache_individually, batched))(
            session, seq, ack, now_ms, outcomes
        )
        cache_individually(single, session, seq, ack, now_ms, outcomes)
        assert batched.export() == single.export()
        assert batched.outcome_bytes == single.outcome_bytes
    assert paths_taken == {False, True}


@pytest.mark.parametrize("outcomes_max", [6, 1000])
def test_runs_are_cached_like_single_commands_after_a_restore(
    outcomes_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "SESSION_WINDOW_MAX", 4)
    monkeypatch.setattr(constants, "SESSION_RESULT_BYTES_MAX", outcomes_max * constants.SESSION_OUTCOME_OVERHEAD_BYTES)
    rng, batched, single = Random(1), SessionTable(), SessionTable()
    cached_count = 0
    for now_ms in range(1000):
        if rng.random() < 0.5:
            session = rng.randrange(1, 5)
            for table in (batched, single):
                table.close(session)
                table.open(session, now_ms)
        commands = [
            LogCommand(0, rng.randrange(1, 5), rng.randrange(1, 12), rng.choice([0, 0, 0, 2, 5]), memoryview(b""))
            for _ in range(4)
        ]
        outcome = b"%d" % now_ms
        cached = batched.cache_while_new(commands, [outcome] * len(commands), now_ms)
        cached_count += len(cached)
        for _, session, seq, ack, _ in commands[: len(cached)]:
            single = SessionTable.load(*single.export())
            assert single.begin_command(session, seq, ack, now_ms) is None
            single.cache_outcome(session, seq, outcome)
        assert batched.export() == single.export()
        assert batched.outcome_bytes == single.outcome_bytes
    assert cached_count > 500


def test_reopened_session_does_not_inherit_eviction_order(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "SESSION_RESULT_BYTES_MAX", 2 * constants.SESSION_OUTCOME_OVERHEAD_BYTES)
    table = SessionTable()
    for session in (1, 2, 3):
        table.open(session, 0)
        table.cache_outcome(session, 1, b"")
    table.close(2)
    table.open(2, 0)
    table.cache_outcome(2, 1, b"")
    table.cache_outcome(2, 2, b"")
    assert [outcome[:2] for outcome in table.export()[1]] == [(2, 1), (2, 2)]


def cache_individually(
    sessions: SessionTable, session: int, first: int, ack: int, now_ms: int, outcomes: list[bytes]
) -> None:
    for seq, outcome in enumerate(outcomes, first):
        try:
            if sessions.begin_command(session, seq, ack, now_ms) is None:
                sessions.cache_outcome(session, seq, outcome)
        except SessionExpired:
            pass
