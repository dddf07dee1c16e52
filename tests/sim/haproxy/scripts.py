"""Scripts that act as the only peer of a real or simulated HAProxy, and record its messages and table entries."""

from collections.abc import Callable, Mapping
from typing import Final, Protocol

from rocinante.stick_tables import TYPES, Column, KeyType, StickTable, read_table, read_varint, table_bytes, varint

from .model.messages import (
    ACK,
    DEFINE,
    HEARTBEAT,
    INCUPDATE,
    INCUPDATE_TIMED,
    RESYNC_CONFIRM,
    RESYNC_FINISHED,
    RESYNC_PARTIAL,
    RESYNC_REQUEST,
    UPDATE,
    UPDATE_TIMED,
    UPDATE_TYPES,
    DictionaryCache,
    encode_frame,
    parse_frame,
    parse_update,
)

SERVERS: Final = ("s1", "s2", "s3")
COUNTS: Final = StickTable("counts", KeyType.IPV4, 4, 60_000, (Column(TYPES[1]), Column(TYPES[2])))
"""A table that stores `gpt0` and `gpc0`."""
APP: Final = StickTable("app", KeyType.IPV4, 4, 60_000, (Column(TYPES[0]), Column(TYPES[19])))
"""The table of `stick on src`."""
TABLES: Final = (APP, COUNTS)
_CONTROL_MESSAGE_NAMES: Final = {
    RESYNC_REQUEST: "resync request",
    RESYNC_FINISHED: "resync finished",
    RESYNC_PARTIAL: "resync partial",
    RESYNC_CONFIRM: "resync confirm",
}


class HaproxyUnderTest(Protocol):
    """A real or simulated HAProxy whose only peer is named `script`."""

    def start(self) -> None:
        """Starts HAProxy and accepts its peer connection."""

    def reload(self) -> None:
        """Reloads HAProxy and accepts the peer connection of the new process."""

    def disconnect(self) -> None:
        """Closes the peer connection."""

    def accept_peer(self) -> None:
        """Accepts HAProxy's next peer connection."""

    def send_to_haproxy(self, data: bytes) -> None: ...

    def read_from_haproxy(self) -> bytes:
        """Waits until HAProxy stops sending, and returns the bytes received since the last call."""

    def set(self, key: str, **values: int) -> None:
        """Sets values of an entry in `COUNTS`."""

    def clear(self, key: str) -> None: ...

    def request(self, client: str) -> str:
        """Sends one request from `client` and returns the name of the server that handled it."""

    def show_table(self, table: StickTable) -> dict[str, dict[str, int | str]]: ...

    def wait(self, seconds: float) -> None: ...


class ScriptedPeer:
    """A scripted peer of HAProxy that records a transcript."""

    def __init__(self, haproxy: HaproxyUnderTest) -> None:
        self.haproxy = haproxy
        self.lines: list[str] = []
        self._tables: dict[int, StickTable] = {}
        self._current: StickTable | None = None
        self._dictionary = DictionaryCache()
        self._last_update_id = 0
        """ID of the last update received."""

    def reset_connection_state(self) -> None:
        self._dictionary, self._tables, self._current = DictionaryCache(), {}, None

    def record_messages(self) -> None:
        """Reads HAProxy's new messages and adds them to the transcript."""
        data = self.haproxy.read_from_haproxy()
        while (parsed := parse_frame(data)) is not None:
            message_class, message_type, body, frame_end = parsed
            message, data = data[:frame_end], data[frame_end:]
            if message == HEARTBEAT:
                continue
            line = _CONTROL_MESSAGE_NAMES.get(message) or self._format_message(message_class, message_type, body)
            self.lines.append(line)
        assert not data, data

    def _format_message(self, message_class: int, message_type: int, body: bytes) -> str:
        if message_type == DEFINE:
            table_id, offset = read_varint(body, 0)
            self._current = self._tables[table_id] = read_table(body, offset)[0]
            return f"table {table_id}: {self._current.name}, {body[offset:].hex()}"
        if message_type == ACK:
            table_id, offset = read_varint(body, 0)
            return f"ack {int.from_bytes(body[offset:])} of table {table_id}"
        if message_type in UPDATE_TYPES:
            assert self._current is not None
            update = parse_update(self._current, self._current, message_type, body, self._dictionary, 0)
            values = " ".join(f"{name}={value}" for name, value in update.values.items())
            self._last_update_id = self._last_update_id + 1 if update.update_id is None else update.update_id
            # Round, because a few milliseconds elapse on a real host.
            ttl_text = "" if update.left_ms is None else f", {round(update.left_ms / 5_000) * 5} s left"
            return f"update {self._last_update_id}: {self._current.key_text(update.key)} {values}{ttl_text}"
        return f"{message_class}/{message_type} {body.hex()}"

    def define(self, table: StickTable, table_id: int) -> None:
        self.haproxy.send_to_haproxy(encode_frame(DEFINE, varint(table_id) + table_bytes(table)))

    def teach(
        self, table: StickTable, entries: Mapping[str, bytes], first_id: int = 1, ttl_ms: int | None = None
    ) -> None:
        """Sends `entries` (key → encoded data) as updates. Only the first has an update ID; the others are
        incremental."""
        payload = b""
        for update_id, (key, data) in enumerate(entries.items(), first_id):
            timed = b"" if ttl_ms is None else ttl_ms.to_bytes(4)
            if update_id == first_id:
                message_type, body = UPDATE_TIMED if timed else UPDATE, update_id.to_bytes(4)
            else:
                message_type, body = INCUPDATE_TIMED if timed else INCUPDATE, b""
            payload += encode_frame(message_type, body + timed + table.key(key) + data)
        self.haproxy.send_to_haproxy(payload)
        self.haproxy.wait(0.01)

    def request(self, client: str) -> None:
        """Sends one request and records only its last update. The number of updates, and thus their IDs, depends on
        timing, because HAProxy may push one before the server has responded."""
        self.lines.append(self.haproxy.request(client))
        lines, self.lines = self.lines, []
        self.record_messages()
        updates = [line for line in self.lines if line.startswith("update")]
        self.lines = lines + [line for line in self.lines if line not in updates]
        self.lines += [line.partition(": ")[2] for line in updates[-1:]]

    def record_table(self, table: StickTable) -> None:
        """Adds the entries of `table` to the transcript."""
        for key, values in sorted(self.haproxy.show_table(table).items()):
            self.lines.append(f"has {key} {' '.join(f'{name}={value}' for name, value in values.items())}")

    def acknowledge(self, table_id: int, update_id: int) -> None:
        self.haproxy.send_to_haproxy(encode_frame(ACK, varint(table_id) + update_id.to_bytes(4)))


def initial_resync(peer: ScriptedPeer) -> None:
    """HAProxy requests a resync at startup and completes it before it pushes any update."""
    peer.haproxy.set("192.0.2.9", gpc0=9)
    peer.record_messages()
    peer.define(COUNTS, 5)
    peer.teach(COUNTS, {"192.0.2.1": b"\x01\x02", "192.0.2.2": b"\x00\x07"}, ttl_ms=30_000)
    peer.haproxy.send_to_haproxy(RESYNC_FINISHED)
    peer.record_messages()
    peer.record_table(COUNTS)
    peer.haproxy.set("192.0.2.1", gpc0=3)
    peer.record_messages()


def partial_resync(peer: ScriptedPeer) -> None:
    """HAProxy starts to push updates after an empty, partial resync."""
    peer.haproxy.set("192.0.2.9", gpc0=9)
    peer.haproxy.send_to_haproxy(RESYNC_PARTIAL)
    peer.record_messages()


def push_updates(peer: ScriptedPeer) -> None:
    peer.haproxy.send_to_haproxy(RESYNC_FINISHED)
    peer.record_messages()
    for number in (1, 2, 3):
        peer.haproxy.set(f"192.0.2.{number}", gpc0=number)
    peer.record_messages()
    peer.acknowledge(2, 2)
    peer.haproxy.set("192.0.2.1", gpc0=11)
    peer.record_messages()
    peer.haproxy.set("192.0.2.1", gpc0=12)
    peer.record_messages()


def resync_request(peer: ScriptedPeer) -> None:
    """On a resync request, HAProxy teaches both its own entries and those that it learned."""
    peer.define(COUNTS, 1)
    peer.teach(COUNTS, {"192.0.2.1": b"\x00\x01", "192.0.2.2": b"\x00\x02"}, ttl_ms=40_000)
    peer.haproxy.send_to_haproxy(RESYNC_FINISHED)
    peer.record_messages()
    peer.haproxy.set("192.0.2.3", gpc0=3)
    peer.record_messages()
    peer.haproxy.send_to_haproxy(RESYNC_REQUEST)
    peer.record_messages()
    peer.acknowledge(2, 1)
    peer.haproxy.set("192.0.2.2", gpc0=22)
    peer.record_messages()
    peer.haproxy.send_to_haproxy(RESYNC_CONFIRM)
    peer.record_messages()
    peer.haproxy.set("192.0.2.1", gpc0=11)
    peer.record_messages()


def concurrent_updates(peer: ScriptedPeer) -> None:
    """The same entry is updated both by HAProxy and by its peer."""
    peer.haproxy.send_to_haproxy(RESYNC_FINISHED)
    peer.record_messages()
    peer.haproxy.set("192.0.2.1", gpc0=1)
    peer.record_messages()
    peer.define(COUNTS, 1)
    for number in (7, 8):
        peer.teach(COUNTS, {"192.0.2.1": bytes((0, number)), "192.0.2.2": b"\x00\x02"}, first_id=number)
        peer.record_messages()
    peer.record_table(COUNTS)
    peer.haproxy.set("192.0.2.2", gpc0=5)
    peer.haproxy.set("192.0.2.1", gpc0=5)
    peer.record_messages()


def server_stickiness(peer: ScriptedPeer) -> None:
    """A server name is sent in full once, and then by dictionary ID. An empty name means that there is no server."""
    peer.haproxy.send_to_haproxy(RESYNC_FINISHED)
    peer.record_messages()
    for client in ("127.0.0.1", "127.0.0.1", "127.0.0.2"):
        peer.request(client)
    peer.define(APP, 3)
    peer.teach(APP, {"127.0.0.1": b"\x02\x04\x01\x02s2", "127.0.0.2": b"\x00\x02\x02\x00"}, ttl_ms=50_000)
    peer.record_messages()
    peer.request("127.0.0.1")
    peer.record_table(APP)


def expiry_and_clear(peer: ScriptedPeer) -> None:
    """HAProxy removes an entry that it learned with 1 ms left to live, and an entry that is cleared locally."""
    peer.haproxy.send_to_haproxy(RESYNC_FINISHED)
    peer.record_messages()
    peer.haproxy.set("192.0.2.1", gpc0=1)
    peer.haproxy.set("192.0.2.2", gpc0=2)
    peer.record_messages()
    peer.define(COUNTS, 1)
    peer.teach(COUNTS, {"192.0.2.1": b"\x00\x00"}, ttl_ms=1)
    peer.haproxy.clear("192.0.2.2")
    peer.record_messages()
    peer.record_table(COUNTS)
    peer.haproxy.set("192.0.2.1", gpc0=1)
    peer.record_messages()
    peer.haproxy.set("192.0.2.2", gpc0=3)
    peer.record_messages()


def local_resync(peer: ScriptedPeer) -> None:
    """After a reload, the new process learns from the old one, and neither requests a resync from remote peers nor
    pushes to them."""
    peer.haproxy.send_to_haproxy(RESYNC_FINISHED)
    peer.record_messages()
    peer.haproxy.set("192.0.2.1", gpc0=1)
    peer.haproxy.set("192.0.2.2", gpc0=2)
    peer.record_messages()
    peer.haproxy.reload()
    peer.reset_connection_state()
    peer.record_messages()
    peer.record_table(COUNTS)
    peer.haproxy.set("192.0.2.1", gpc0=3)
    peer.record_messages()
    peer.haproxy.send_to_haproxy(RESYNC_REQUEST)
    peer.record_messages()


SCRIPTS: Final[tuple[Callable[[ScriptedPeer], None], ...]] = (
    initial_resync,
    partial_resync,
    push_updates,
    resync_request,
    concurrent_updates,
    server_stickiness,
    expiry_and_clear,
    local_resync,
)


def run_script(haproxy: HaproxyUnderTest, steps: Callable[[ScriptedPeer], None]) -> list[str]:
    """Runs a script and returns the transcript of HAProxy's messages and table entries."""
    peer = ScriptedPeer(haproxy)
    haproxy.start()
    peer.record_messages()
    steps(peer)
    return peer.lines
