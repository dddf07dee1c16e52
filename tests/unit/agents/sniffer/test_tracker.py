"""Scenario tests of the flow tracker.

Each line of a scenario gives the time in seconds, the sender (c for client, s for server) and the packet. After `|`
follows the expected flow:

    state, flags (b: seen in both directions, a: assured), packets original/reply, seconds until the deadline

The connection is between 10.0.0.1:40000 (c) and 10.0.0.2:80 (s). A lone `=` means unchanged from the previous line.

The last test checks the TCP state machine on its own against conntrack's table, with the differences that tcp.py
documents."""

from __future__ import annotations

from itertools import product

import pytest

from rocinante.agents.sniffer.packet import decoder
from rocinante.agents.sniffer.tcp import Direction, Event, following
from rocinante.agents.sniffer.tracker import FlowTracker
from rocinante.flows import FlowFlag, FlowRecord, TcpState, format_endpoint
from tests.unit.agents.sniffer.packets import ip_packet

CLIENT, SERVER = "10.0.0.1:40000", "10.0.0.2:80"
DAY = 86_400


def tracker(*, flows_max: int = 1_000, refresh_ms: int = 5_000) -> FlowTracker:
    return FlowTracker(flows_max=flows_max, refresh_ms=refresh_ms)


def send(to: FlowTracker, seconds: float, line: str) -> None:
    data = bytes(ip_packet(line))
    packet = decoder(101)(data, len(data))
    to.add(packet, int(seconds * 1_000))


def take(of: FlowTracker, limit: int = 10) -> list[FlowRecord]:
    """Takes the flows that are due to be written and returns their records."""
    return of.records(of.take(limit))


def everything(of: FlowTracker) -> list[FlowRecord]:
    """Returns records for all tracked flows, whether or not they are due. Omits connections that were first seen
    closing, which count as flows only if the cluster has a record of them."""
    return of.records(of._flows.values())


def describe(record: FlowRecord, now_s: float) -> str:
    flags = ("b" if record.flags & FlowFlag.SEEN_REPLY else "") + ("a" if record.flags & FlowFlag.ASSURED else "")
    left = record.deadline_ms / 1_000 - now_s
    return (
        f"{record.tcp_state.name} {flags or '-'} {record.packets_original}/{record.packets_reply} "
        f"{left:.10g} {format_endpoint(record.original.source, record.original.source_port)}"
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
def test_tcp(name: str) -> None:
    tracked = tracker()
    for number, line in enumerate(filter(str.strip, TCP_SCENARIOS[name].splitlines()), 1):
        given, expected = line.split("|")
        seconds, who, *what = given.split()
        source, destination = (CLIENT, SERVER) if who == "c" else (SERVER, CLIENT)
        send(tracked, float(seconds), f"tcp {source} > {destination} {' '.join(what)}")
        found = everything(tracked)
        assert len(found) <= 1, f"line {number}: more than one flow"
        state, *rest = expected.split()
        if state == "none":
            assert not found, f"line {number}: {line.strip()}"
            continue
        opener = SERVER if rest[3:] == ["s"] else CLIENT
        assert describe(found[0], float(seconds)) == f"{state} {' '.join(rest[:3])} {opener}", (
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
def test_udp(name: str) -> None:
    tracked = tracker()
    for line in UDP_SCENARIOS[name].strip().splitlines():
        given, expected = line.split("|")
        seconds, source, _, destination = given.split()
        send(tracked, float(seconds), f"udp {source} > {destination} data=5")
        (record,) = everything(tracked)
        assert describe(record, float(seconds)) == f"NONE {' '.join(expected.split())} 10.0.0.1:40000", line


def test_counters_are_bytes_from_the_ip_header_on() -> None:
    tracked = tracker()
    send(tracked, 0, f"udp {CLIENT} > {SERVER} data=100")
    send(tracked, 0, f"udp {SERVER} > {CLIENT} data=50")
    (record,) = everything(tracked)
    assert (record.bytes_original, record.bytes_reply) == (128, 78)


def test_fragments_count_for_the_flow_of_the_first() -> None:
    tracked = tracker()
    first = decoder(101)(bytes(ip_packet(f"udp {CLIENT} > {SERVER} data=100")), 128)
    assert first is not None
    later = first._replace(source_port=0, destination_port=0, fragment=7, has_ports=False, length_bytes=1_000)
    tracked.add(later, 0)
    assert tracked.packets == 0
    tracked.add(first._replace(fragment=7), 1)
    tracked.add(later, 2)
    (record,) = everything(tracked)
    assert (record.packets_original, record.bytes_original) == (2, 1_128)


def test_urgent_at_once_counters_after_the_refresh_time() -> None:
    tracked = tracker(refresh_ms=5_000)
    send(tracked, 0, f"tcp {CLIENT} > {SERVER} S seq=1")
    send(tracked, 0, f"tcp {SERVER} > {CLIENT} SA seq=1 ack=2")
    send(tracked, 0, f"tcp {CLIENT} > {SERVER} A")
    assert [record.tcp_state.name for record in take(tracked)] == ["ESTABLISHED"]
    for tenth in range(1, 40):
        send(tracked, 1 + tenth / 10, f"tcp {CLIENT} > {SERVER} PA data=10")
    assert tracked.take(10) == []
    assert tracked.waiting == 1
    send(tracked, 6.1, f"tcp {SERVER} > {CLIENT} A")
    assert [record.packets_original for record in take(tracked)] == [2 + 39]
    assert tracked.waiting == 0
    send(tracked, 6.2, f"tcp {SERVER} > {CLIENT} FA")
    assert [record.tcp_state.name for record in take(tracked)] == ["FIN_WAIT"]


def test_what_was_not_written_goes_again_in_its_latest_state() -> None:
    tracked = tracker()
    send(tracked, 0, f"tcp {CLIENT} > {SERVER} S seq=1")
    taken = tracked.take(10)
    send(tracked, 0.1, f"tcp {SERVER} > {CLIENT} SA seq=1 ack=2")
    tracked.give_back(taken)
    assert [record.tcp_state.name for record in take(tracked)] == ["SYN_RECV"]
    assert tracked.take(10) == []


def test_what_is_gone_does_not_come_back() -> None:
    tracked = tracker()
    send(tracked, 0, f"tcp {CLIENT} > {SERVER} S seq=1")
    taken = tracked.take(10)
    tracked.expire(119_999)
    assert len(tracked) == 1
    tracked.expire(120_000)
    tracked.give_back(taken)
    assert (len(tracked), tracked.waiting, tracked.take(10)) == (0, 0, [])


def test_a_batch_is_bounded() -> None:
    tracked = tracker()
    for port in range(25):
        send(tracked, 0, f"udp 10.0.0.1:{2_000 + port} > {SERVER}")
    assert [len(tracked.take(10)) for _ in range(4)] == [10, 10, 5, 0]


def test_times_can_be_as_if_the_last_packet_came_now() -> None:
    tracked = tracker()
    send(tracked, 5, f"tcp {CLIENT} > {SERVER} S seq=1")
    (record,) = tracked.records(tracked.take(1), as_of_ms=1_000_000)
    assert (record.updated_ms, record.deadline_ms) == (1_000_000, 1_120_000)


def test_a_full_table_forgets_what_would_end_first() -> None:
    tracked = tracker(flows_max=3)
    send(tracked, 0, "tcp 10.0.0.1:1001 > 10.0.0.2:80 A")  # ESTABLISHED, one way: 300 s
    send(tracked, 0, "udp 10.0.0.1:1002 > 10.0.0.2:80")  # 30 s
    send(tracked, 1, "udp 10.0.0.1:1003 > 10.0.0.2:80")
    for second in range(2, 5):
        send(tracked, second, f"tcp 10.0.0.1:{2_000 + second} > 10.0.0.2:80 S")  # 120 s
    ports = sorted(record.original.source_port for record in everything(tracked))
    assert ports == [1_001, 2_003, 2_004]
    assert tracked.evicted == 3
    assert tracked.waiting == 3


def test_own_endpoints_are_left_out_in_both_directions_but_only_their_tcp() -> None:
    tracked = tracker()
    tracked.ignore = frozenset({(bytes([10, 0, 0, 2]), 80)})
    send(tracked, 0, f"tcp {CLIENT} > {SERVER} S")
    send(tracked, 0, f"tcp {SERVER} > {CLIENT} SA")
    send(tracked, 0, f"udp {CLIENT} > {SERVER}")
    send(tracked, 0, "tcp 10.0.0.1:40000 > 10.0.0.3:80 S")
    assert [str(record.original) for record in everything(tracked)] == [
        "udp 10.0.0.1:40000 > 10.0.0.2:80",
        "tcp 10.0.0.1:40000 > 10.0.0.3:80",
    ]


def test_time_never_goes_back() -> None:
    tracked = tracker()
    send(tracked, 10, f"udp {CLIENT} > {SERVER}")
    send(tracked, 4, f"udp {CLIENT} > {SERVER}")
    (record,) = everything(tracked)
    assert (record.updated_ms, record.deadline_ms) == (10_000, 40_000)


def test_a_million_packets_of_short_connections_leave_nothing_behind() -> None:
    """Expiry queues, fragment state and dirty sets must not retain expired flows."""
    tracked = tracker(flows_max=500)
    data = bytes(ip_packet(f"tcp {CLIENT} > {SERVER} S"))
    packet = decoder(101)(data, len(data))
    for number in range(20_000):
        ports = packet._replace(source_port=number % 60_000, sequence=number)
        for flags, turn in ((0x02, False), (0x14, True)):
            one = ports._replace(flags=flags)
            if turn:
                one = one._replace(
                    source=one.destination,
                    source_port=one.destination_port,
                    destination=one.source,
                    destination_port=one.source_port,
                )
            tracked.add(one, number)
    tracked.expire(10_000_000)
    assert len(tracked) == tracked.waiting == 0
    assert not any(tracked._queues.values())


CONNTRACK = {
    # `tcp_conntracks[]` from nf_conntrack_proto_tcp.c, with one column per state in numeric order. "-" marks
    # transitions that conntrack treats as ignored or invalid.
    (Direction.ORIGINAL, Event.SYN): "SS SS - - - - - SS SS S2",
    (Direction.ORIGINAL, Event.SYN_ACK): "- - - - - - - - - SR",
    (Direction.ORIGINAL, Event.FIN): "- - FW FW LA LA LA TW CL -",
    (Direction.ORIGINAL, Event.ACK): "ES - ES ES CW CW TW TW CL -",
    (Direction.ORIGINAL, Event.RST): "- CL CL CL CL CL CL CL CL CL",
    (Direction.REPLY, Event.SYN): "- S2 - - - - - - - S2",
    (Direction.REPLY, Event.SYN_ACK): "- SR - - - - - - - SR",
    (Direction.REPLY, Event.FIN): "- - FW FW LA LA LA TW CL -",
    (Direction.REPLY, Event.ACK): "- - SR ES CW CW TW TW CL -",
    (Direction.REPLY, Event.RST): "- CL CL CL CL CL CL CL CL CL",
}
SHORT = dict(zip(("NO", "SS", "SR", "ES", "FW", "CW", "LA", "TW", "CL", "S2"), TcpState, strict=True))
DIFFERENCES = {
    (TcpState.SYN_SENT, Direction.ORIGINAL, Event.ACK): TcpState.ESTABLISHED,
    (TcpState.TIME_WAIT, Direction.REPLY, Event.SYN): TcpState.SYN_SENT,
    (TcpState.CLOSE, Direction.REPLY, Event.SYN): TcpState.SYN_SENT,
}


@pytest.mark.parametrize(("state", "direction"), list(product(TcpState, Direction)))
def test_transitions_are_conntracks_but_for_the_named_differences(state: TcpState, direction: Direction) -> None:
    for event in Event:
        column = CONNTRACK.get((direction, event), " ".join("-" * 10)).split()[state]
        expected = DIFFERENCES.get((state, direction, event), SHORT.get(column))
        assert following(state, direction, event) is expected, (state.name, direction.name, event.name)
