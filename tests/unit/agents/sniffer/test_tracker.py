"""Scenario tests of the flow tracker.

Each line of a scenario gives the time in seconds, the sender (c for client, s for server) and the packet. After `|`
follows the expected flow:

    state, flags (b: seen in both directions, a: assured), packets original/reply, seconds until the deadline

The connection is between 10.0.0.1:40000 (c) and 10.0.0.2:80 (s). A lone `=` means unchanged from the previous line.

The last test checks the TCP state machine on its own against conntrack's table, with the differences that tcp.py
documents."""

from itertools import product

import pytest

from rocinante.agents.sniffer.packet import get_decoder
from rocinante.agents.sniffer.tcp import PacketDirection, TcpSegmentKind, get_next_state
from rocinante.agents.sniffer.tracker import FlowTracker
from rocinante.flows import FlowFlag, FlowRecord, TcpState, format_endpoint
from tests.unit.agents.sniffer.packets import ip_packet

CLIENT, SERVER = "10.0.0.1:40000", "10.0.0.2:80"
DAY_S = 86_400


def make_tracker(*, flows_max: int = 1_000, refresh_ms: int = 5_000) -> FlowTracker:
    return FlowTracker(flows_max=flows_max, refresh_ms=refresh_ms)


def send_packet(tracker: FlowTracker, seconds: float, line: str) -> None:
    data = bytes(ip_packet(line))
    packet = get_decoder(101)(data, len(data))
    tracker.add_packet(packet, int(seconds * 1_000))


def take_records(tracker: FlowTracker, limit: int = 10) -> list[FlowRecord]:
    """Takes the flows that are due to be written and returns their records."""
    return tracker.build_records(tracker.take_due_flows(limit))


def all_records(tracker: FlowTracker) -> list[FlowRecord]:
    """Returns records for all tracked flows, whether or not they are due. Omits connections that were first seen
    closing, which count as flows only if the cluster has a record of them."""
    return tracker.build_records(tracker._flows.values())


def format_record(record: FlowRecord, now_s: float) -> str:
    flags = ("b" if record.flags & FlowFlag.SEEN_REPLY else "") + ("a" if record.flags & FlowFlag.ASSURED else "")
    remaining_s = record.deadline_ms / 1_000 - now_s
    return (
        f"{record.tcp_state.name} {flags or '-'} {record.packets_original}/{record.packets_reply} "
        f"{remaining_s:.10g} {format_endpoint(record.original.source, record.original.source_port)}"
    )


HANDSHAKE = """
    0.0 c S  seq=1         | SYN_SENT    -  1/0 120
    0.1 s SA seq=5 ack=2   | SYN_RECV    b  1/1 60
    0.2 c A                | ESTABLISHED ba 2/1 432000
"""

TCP_SCENARIOS = {
    "handshake, data, client close": HANDSHAKE
    + """
    1.0 c PA data=10       | ESTABLISHED ba 3/1 432000
    1.1 s PA data=10       | ESTABLISHED ba 3/2 432000
    2.0 c FA               | FIN_WAIT    ba 4/2 120
    2.1 s A                | CLOSE_WAIT  ba 4/3 60
    2.2 s FA               | LAST_ACK    ba 4/4 30
    2.3 c A                | TIME_WAIT   ba 5/4 120
    3.0 c A                | TIME_WAIT   ba 6/4 120
    """,
    "server close with combined FIN and ACK": HANDSHAKE
    + """
    2.0 s FA               | FIN_WAIT    ba 2/2 120
    2.1 c FA               | LAST_ACK    ba 3/2 30
    2.2 s A                | TIME_WAIT   ba 3/3 120
    """,
    "reset": HANDSHAKE
    + """
    2.0 s R                | CLOSE       ba 2/2 10
    """,
    "refused": """
    0.0 c S seq=1          | SYN_SENT    -  1/0 120
    0.1 s RA               | CLOSE       b  1/1 10
    """,
    "unanswered SYN is retransmitted": """
    0.0 c S seq=1          | SYN_SENT    -  1/0 120
    1.0 c S seq=1          | SYN_SENT    -  2/0 120
    3.0 c S seq=1          | SYN_SENT    -  3/0 120
    """,
    "SYN on an established connection is ignored": HANDSHAKE
    + """
    1.0 c S seq=900        | ESTABLISHED ba 3/1 431999.2
    """,
    "simultaneous open (RFC 9293, figure 8)": """
    0.0 c S  seq=1         | SYN_SENT    -  1/0 120
    0.1 s S  seq=5         | SYN_SENT2   b  1/1 120
    0.2 c SA seq=1 ack=6   | SYN_RECV    b  2/1 60
    0.3 s SA seq=5 ack=2   | SYN_RECV    b  2/2 59.9
    0.4 c A                | ESTABLISHED ba 3/2 432000
    """,
    "midstream pickup, client packet first": """
    0.0 c PA data=9        | ESTABLISHED -  1/0 300
    0.1 c PA data=9        | ESTABLISHED -  2/0 300
    0.2 s A                | ESTABLISHED ba 2/1 432000
    """,
    "midstream pickup, server packet first": """
    0.0 s PA data=9        | ESTABLISHED -  0/1 300
    0.2 c A                | ESTABLISHED ba 1/1 432000
    """,
    "missed SYN, SYN/ACK determines the direction": """
    0.0 s SA seq=5 ack=2   | SYN_RECV    -  0/1 60
    0.1 c A                | ESTABLISHED ba 1/1 432000
    """,
    "missed SYN/ACK": """
    0.0 c S seq=1          | SYN_SENT    -  1/0 120
    0.2 c A                | ESTABLISHED -  2/0 300
    0.3 s A                | ESTABLISHED ba 2/1 432000
    """,
    "close of an unknown connection creates no flow": """
    0.0 c FA               | none
    0.1 s R                | none
    0.2 c                  | none
    """,
    "port reuse after close starts a new flow": HANDSHAKE
    + """
    2.0 s R                | CLOSE       ba 2/2 10
    3.0 c S seq=70         | SYN_SENT    -  1/0 120
    3.1 s SA seq=9 ack=71  | SYN_RECV    b  1/1 60
    """,
    "port reuse in TIME_WAIT, opened by the server": HANDSHAKE
    + """
    2.0 c FA               | FIN_WAIT    ba 3/1 120
    2.1 s FA               | LAST_ACK    ba 3/2 30
    2.2 c A                | TIME_WAIT   ba 4/2 120
    3.0 s S seq=70         | SYN_SENT    -  1/0 120 s
    """,
    "port reuse after a missed close": HANDSHAKE
    + """
    9.0 c S seq=70         | ESTABLISHED ba 3/1 431991.2
    9.1 s SA seq=9 ack=71  | SYN_RECV    b  1/1 60
    9.2 c A                | ESTABLISHED ba 2/1 432000
    """,
    "SYN/ACK without a matching SYN is ignored": HANDSHAKE
    + """
    9.0 c S seq=70         | ESTABLISHED ba 3/1 431991.2
    9.1 s SA seq=9 ack=5   | ESTABLISHED ba 3/2 431991.1
    """,
    "packet after the deadline starts a new flow": """
    0.0 c S seq=1          | SYN_SENT    -  1/0 120
    121 c S seq=9          | SYN_SENT    -  1/0 120
    """,
}


@pytest.mark.parametrize("name", TCP_SCENARIOS)
def test_tcp_packet_sequence_yields_expected_flow_states(name: str) -> None:
    tracker = make_tracker()
    for number, line in enumerate(filter(str.strip, TCP_SCENARIOS[name].splitlines()), 1):
        step, expected = line.split("|")
        seconds, sender, *packet_fields = step.split()
        source, destination = (CLIENT, SERVER) if sender == "c" else (SERVER, CLIENT)
        send_packet(tracker, float(seconds), f"tcp {source} > {destination} {' '.join(packet_fields)}")
        records = all_records(tracker)
        assert len(records) <= 1, f"line {number}: more than one flow"
        state, *rest = expected.split()
        if state == "none":
            assert not records, f"line {number}: {line.strip()}"
            continue
        opener = SERVER if rest[3:] == ["s"] else CLIENT
        assert format_record(records[0], float(seconds)) == f"{state} {' '.join(rest[:3])} {opener}", (
            f"line {number}: {line.strip()}"
        )


UDP_SCENARIOS = {
    "request and response": """
    0.0 10.0.0.1:40000 > 10.0.0.9:53   | -  1/0 30
    0.1 10.0.0.9:53 > 10.0.0.1:40000   | b  1/1 30
    """,
    "response seen first": """
    0.0 10.0.0.9:53 > 10.0.0.1:40000   | -  0/1 30
    0.1 10.0.0.1:40000 > 10.0.0.9:53   | b  1/1 30
    """,
    "stream is assured after two seconds": """
    0.0 10.0.0.1:40000 > 10.0.0.9:9000 | -  1/0 30
    1.0 10.0.0.9:9000 > 10.0.0.1:40000 | b  1/1 30
    2.0 10.0.0.1:40000 > 10.0.0.9:9000 | b  2/1 30
    2.1 10.0.0.1:40000 > 10.0.0.9:9000 | ba 3/1 120
    """,
    "one way only": """
    0.0 10.0.0.1:40000 > 10.0.0.9:514  | -  1/0 30
    5.0 10.0.0.1:40000 > 10.0.0.9:514  | -  2/0 30
    """,
}


@pytest.mark.parametrize("name", UDP_SCENARIOS)
def test_udp_packet_sequence_yields_expected_flow_records(name: str) -> None:
    tracker = make_tracker()
    for line in UDP_SCENARIOS[name].strip().splitlines():
        step, expected = line.split("|")
        seconds, source, _, destination = step.split()
        send_packet(tracker, float(seconds), f"udp {source} > {destination} data=5")
        (record,) = all_records(tracker)
        assert format_record(record, float(seconds)) == f"NONE {' '.join(expected.split())} 10.0.0.1:40000", line


def test_byte_counters_start_at_ip_header() -> None:
    tracker = make_tracker()
    send_packet(tracker, 0, f"udp {CLIENT} > {SERVER} data=100")
    send_packet(tracker, 0, f"udp {SERVER} > {CLIENT} data=50")
    (record,) = all_records(tracker)
    assert (record.bytes_original, record.bytes_reply) == (128, 78)


def test_later_fragments_count_toward_first_fragment_flow() -> None:
    tracker = make_tracker()
    first = get_decoder(101)(bytes(ip_packet(f"udp {CLIENT} > {SERVER} data=100")), 128)
    assert first is not None
    later = first._replace(source_port=0, destination_port=0, fragment_id=7, has_ports=False, length_bytes=1_000)
    tracker.add_packet(later, 0)
    assert tracker.packets == 0
    tracker.add_packet(first._replace(fragment_id=7), 1)
    tracker.add_packet(later, 2)
    (record,) = all_records(tracker)
    assert (record.packets_original, record.bytes_original) == (2, 1_128)


def test_state_changes_flush_immediately_but_counters_periodically() -> None:
    tracker = make_tracker(refresh_ms=5_000)
    send_packet(tracker, 0, f"tcp {CLIENT} > {SERVER} S seq=1")
    send_packet(tracker, 0, f"tcp {SERVER} > {CLIENT} SA seq=1 ack=2")
    send_packet(tracker, 0, f"tcp {CLIENT} > {SERVER} A")
    assert [record.tcp_state.name for record in take_records(tracker)] == ["ESTABLISHED"]
    for tenth in range(1, 40):
        send_packet(tracker, 1 + tenth / 10, f"tcp {CLIENT} > {SERVER} PA data=10")
    assert tracker.take_due_flows(10) == []
    assert tracker.unwritten_count == 1
    send_packet(tracker, 6.1, f"tcp {SERVER} > {CLIENT} A")
    assert [record.packets_original for record in take_records(tracker)] == [2 + 39]
    assert tracker.unwritten_count == 0
    send_packet(tracker, 6.2, f"tcp {SERVER} > {CLIENT} FA")
    assert [record.tcp_state.name for record in take_records(tracker)] == ["FIN_WAIT"]


def test_requeued_flow_is_written_in_latest_state() -> None:
    tracker = make_tracker()
    send_packet(tracker, 0, f"tcp {CLIENT} > {SERVER} S seq=1")
    taken = tracker.take_due_flows(10)
    send_packet(tracker, 0.1, f"tcp {SERVER} > {CLIENT} SA seq=1 ack=2")
    tracker.requeue(taken)
    assert [record.tcp_state.name for record in take_records(tracker)] == ["SYN_RECV"]
    assert tracker.take_due_flows(10) == []


def test_requeue_does_not_revive_expired_flow() -> None:
    tracker = make_tracker()
    send_packet(tracker, 0, f"tcp {CLIENT} > {SERVER} S seq=1")
    taken = tracker.take_due_flows(10)
    tracker.expire(119_999)
    assert len(tracker) == 1
    tracker.expire(120_000)
    tracker.requeue(taken)
    assert (len(tracker), tracker.unwritten_count, tracker.take_due_flows(10)) == (0, 0, [])


def test_batch_size_is_bounded() -> None:
    tracker = make_tracker()
    for port in range(25):
        send_packet(tracker, 0, f"udp 10.0.0.1:{2_000 + port} > {SERVER}")
    assert [len(tracker.take_due_flows(10)) for _ in range(4)] == [10, 10, 5, 0]


def test_record_timestamps_shift_to_given_reference_time() -> None:
    tracker = make_tracker()
    send_packet(tracker, 5, f"tcp {CLIENT} > {SERVER} S seq=1")
    (record,) = tracker.build_records(tracker.take_due_flows(1), as_of_ms=1_000_000)
    assert (record.updated_ms, record.deadline_ms) == (1_000_000, 1_120_000)


def test_full_tracker_evicts_earliest_deadline() -> None:
    tracker = make_tracker(flows_max=3)
    send_packet(tracker, 0, "tcp 10.0.0.1:1001 > 10.0.0.2:80 A")  # ESTABLISHED, one way: 300 s
    send_packet(tracker, 0, "udp 10.0.0.1:1002 > 10.0.0.2:80")  # 30 s
    send_packet(tracker, 1, "udp 10.0.0.1:1003 > 10.0.0.2:80")
    for second in range(2, 5):
        send_packet(tracker, second, f"tcp 10.0.0.1:{2_000 + second} > 10.0.0.2:80 S")  # 120 s
    source_ports = sorted(record.original.source_port for record in all_records(tracker))
    assert source_ports == [1_001, 2_003, 2_004]
    assert tracker.evicted == 3
    assert tracker.unwritten_count == 3


def test_excluded_endpoint_ignores_tcp_in_both_directions_but_not_udp() -> None:
    tracker = make_tracker()
    tracker.excluded_endpoints = frozenset({(bytes([10, 0, 0, 2]), 80)})
    send_packet(tracker, 0, f"tcp {CLIENT} > {SERVER} S")
    send_packet(tracker, 0, f"tcp {SERVER} > {CLIENT} SA")
    send_packet(tracker, 0, f"udp {CLIENT} > {SERVER}")
    send_packet(tracker, 0, "tcp 10.0.0.1:40000 > 10.0.0.3:80 S")
    assert [str(record.original) for record in all_records(tracker)] == [
        "udp 10.0.0.1:40000 > 10.0.0.2:80",
        "tcp 10.0.0.1:40000 > 10.0.0.3:80",
    ]


def test_flow_time_never_decreases() -> None:
    tracker = make_tracker()
    send_packet(tracker, 10, f"udp {CLIENT} > {SERVER}")
    send_packet(tracker, 4, f"udp {CLIENT} > {SERVER}")
    (record,) = all_records(tracker)
    assert (record.updated_ms, record.deadline_ms) == (10_000, 40_000)


def test_short_connections_leak_no_state() -> None:
    """Expiry queues, fragment state and dirty sets must not retain expired flows."""
    tracker = make_tracker(flows_max=500)
    data = bytes(ip_packet(f"tcp {CLIENT} > {SERVER} S"))
    packet = get_decoder(101)(data, len(data))
    for number in range(20_000):
        template = packet._replace(source_port=number % 60_000, sequence=number)
        for flags, is_reply in ((0x02, False), (0x14, True)):
            segment = template._replace(flags=flags)
            if is_reply:
                segment = segment._replace(
                    source=segment.destination,
                    source_port=segment.destination_port,
                    destination=segment.source,
                    destination_port=segment.source_port,
                )
            tracker.add_packet(segment, number)
    tracker.expire(10_000_000)
    assert len(tracker) == tracker.unwritten_count == 0
    assert not any(tracker._expiry_queues.values())


CONNTRACK_TRANSITIONS = {
    # `tcp_conntracks[]` from nf_conntrack_proto_tcp.c, with one column per state in numeric order. "-" marks
    # transitions that conntrack treats as ignored or invalid.
    (PacketDirection.ORIGINAL, TcpSegmentKind.SYN): "SS SS - - - - - SS SS S2",
    (PacketDirection.ORIGINAL, TcpSegmentKind.SYN_ACK): "- - - - - - - - - SR",
    (PacketDirection.ORIGINAL, TcpSegmentKind.FIN): "- - FW FW LA LA LA TW CL -",
    (PacketDirection.ORIGINAL, TcpSegmentKind.ACK): "ES - ES ES CW CW TW TW CL -",
    (PacketDirection.ORIGINAL, TcpSegmentKind.RST): "- CL CL CL CL CL CL CL CL CL",
    (PacketDirection.REPLY, TcpSegmentKind.SYN): "- S2 - - - - - - - S2",
    (PacketDirection.REPLY, TcpSegmentKind.SYN_ACK): "- SR - - - - - - - SR",
    (PacketDirection.REPLY, TcpSegmentKind.FIN): "- - FW FW LA LA LA TW CL -",
    (PacketDirection.REPLY, TcpSegmentKind.ACK): "- - SR ES CW CW TW TW CL -",
    (PacketDirection.REPLY, TcpSegmentKind.RST): "- CL CL CL CL CL CL CL CL CL",
}
STATE_BY_ABBREVIATION = dict(zip(("NO", "SS", "SR", "ES", "FW", "CW", "LA", "TW", "CL", "S2"), TcpState, strict=True))
DIFFERENCES = {
    (TcpState.SYN_SENT, PacketDirection.ORIGINAL, TcpSegmentKind.ACK): TcpState.ESTABLISHED,
    (TcpState.TIME_WAIT, PacketDirection.REPLY, TcpSegmentKind.SYN): TcpState.SYN_SENT,
    (TcpState.CLOSE, PacketDirection.REPLY, TcpSegmentKind.SYN): TcpState.SYN_SENT,
}


@pytest.mark.parametrize(("state", "direction"), list(product(TcpState, PacketDirection)))
def test_transitions_match_conntrack_except_documented_differences(state: TcpState, direction: PacketDirection) -> None:
    for event in TcpSegmentKind:
        column = CONNTRACK_TRANSITIONS.get((direction, event), " ".join("-" * 10)).split()[state]
        expected = DIFFERENCES.get((state, direction, event), STATE_BY_ABBREVIATION.get(column))
        assert get_next_state(state, direction, event) is expected, (state.name, direction.name, event.name)
