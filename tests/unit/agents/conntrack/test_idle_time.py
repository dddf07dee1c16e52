"""Tests for how long a flow counts as idle, and when this gateway is the witness of that."""

import pytest

from rocinante.agents.conntrack.idle_time import IdleTime, measure_idle_time
from rocinante.agents.conntrack.layout import OFFLOAD
from rocinante.flows import TcpState
from tests.unit.agents.conntrack.fakes import TCP, create_gateway, make_record

HOUR_S = 3_600
USED = TCP._replace(packets_original=3, packets_reply=2)
WITH_POLICY = USED._replace(timeout_s=2 * HOUR_S)


def measure(gateway, entry):
    (flow,) = gateway.local_flows.flows()
    return measure_idle_time(flow, entry, gateway.local_flows.table.now_ms)


def age(entry, seconds):
    return entry._replace(timeout_s=entry.timeout_s - seconds)


def carry(entry):
    """Returns a gateway through which a packet of the entry has just passed."""
    gateway = create_gateway()
    gateway.add_original(TCP)
    gateway.scan(entry)
    gateway.flush()
    return gateway


@pytest.mark.parametrize("entry", [USED, USED._replace(tcp_state=TcpState.CLOSE_WAIT, timeout_s=900)])
def test_flow_is_idle_since_its_last_packet(entry):
    gateway = carry(entry)
    gateway.wait(600)
    gateway.scan(age(entry, 600))
    assert measure(gateway, age(entry, 600)) == (pytest.approx(600, abs=1), True)


@pytest.mark.parametrize("change", [{"packets_original": 4}, {"packets_reply": 3}, {"status": USED.status | OFFLOAD}])
def test_flow_is_busy_if_its_entry_has_changed_since_the_last_scan(change):
    gateway = carry(USED)
    gateway.wait(HOUR_S)
    assert measure(gateway, age(USED, HOUR_S)._replace(**change)).seconds == 0


def test_packet_counts_before_its_record_is_renewed():
    gateway = carry(USED)
    gateway.wait(40)
    gateway.scan(used := USED._replace(packets_original=4))
    assert not gateway.flush()
    gateway.wait(5)
    assert measure(gateway, age(used, 5)).seconds == 5


def test_short_timeout_of_a_policy_is_no_idle_time():
    gateway = carry(WITH_POLICY)
    gateway.wait(5)
    assert measure(gateway, age(WITH_POLICY, 5)).seconds == 5


def test_copy_is_idle_since_its_last_record_but_has_no_witness():
    gateway = create_gateway()
    gateway.add_copy(USED)
    gateway.wait(HOUR_S)
    assert measure(gateway, age(TCP, HOUR_S)) == IdleTime(HOUR_S, is_witnessed=False)
    gateway.add_copy(USED._replace(packets_original=4))
    gateway.wait(5)
    assert measure(gateway, age(TCP, 5)) == IdleTime(5, is_witnessed=False)


@pytest.mark.parametrize(
    ("recorded", "entry", "expected"),
    [
        (USED, age(USED, HOUR_S), IdleTime(HOUR_S, is_witnessed=True)),
        (TCP, age(USED, HOUR_S), IdleTime(HOUR_S, is_witnessed=True)),
        (USED, age(USED, 9)._replace(packets_original=4), IdleTime(0, is_witnessed=True)),
        (USED._replace(packets_original=9), age(USED, HOUR_S), IdleTime(HOUR_S, is_witnessed=False)),
        (TCP, age(TCP, HOUR_S), IdleTime(HOUR_S, is_witnessed=False)),
        (WITH_POLICY, age(WITH_POLICY, 1_800)._replace(packets_original=4), IdleTime(HOUR_S, is_witnessed=False)),
    ],
    ids=["idle", "record-from-an-event", "used-meanwhile", "used-elsewhere", "copy", "used-with-a-policy"],
)
def test_restarted_agent_dates_only_what_its_kernel_shows(recorded, entry, expected):
    gateway = create_gateway()
    gateway.receive_value(*make_record(recorded, age_s=HOUR_S))
    gateway.scan(entry)
    idle_time = measure(gateway, entry)
    assert idle_time.seconds == pytest.approx(expected.seconds, abs=9)
    assert idle_time.is_witnessed is expected.is_witnessed
