"""Runs peer scripts against the HAProxy model in virtual time."""

from collections.abc import Callable
from dataclasses import dataclass, field

from rocinante.stick_tables import StickTable
from tests.sim.scheduler import EventHandle, Scheduler

from .balancer import LocalPeerConnection
from .model.peer import Peer, PeerConnection
from .model.process import HaproxyConfig, HaproxyProcess
from .model.versions import HaproxyVersion
from .processes import ProcessHost
from .scripts import APP, COUNTS, SERVERS, TABLES


@dataclass(slots=True, eq=False)
class RecordingConnection:
    """HAProxy's end of a peer connection, which buffers the data that HAProxy sends."""

    peer: Peer
    sent: list[bytes] = field(default_factory=list)
    is_open: bool = True

    def send(self, data: bytes) -> None:
        self.sent.append(data)

    def close(self) -> None:
        self.is_open = False


class ModelHaproxy:
    def __init__(self, version: HaproxyVersion) -> None:
        self._scheduler, self._host = Scheduler(0), ProcessHost("script", clock_offset=1_000)
        self._connections: list[RecordingConnection] = []
        self._config = HaproxyConfig(
            "balancer", {"cluster": ["script"]}, dict.fromkeys(TABLES, "cluster"), SERVERS, sticky_table=APP.name
        )
        self._version = version
        self._process = HaproxyProcess(self._config, version, self)

    # --- ProcessEnv

    def now_ms(self) -> int:
        return round((self._host.clock_offset + self._scheduler.now) * 1_000)

    def random_float(self) -> float:
        return 0.5

    def call_later(self, delay_ms: int, callback: Callable[[], None]) -> EventHandle:
        self._scheduler.schedule(delay_ms / 1_000, self._host, "haproxy", callback)
        return self._scheduler.last_event_handle()

    def connect(self, peer: Peer) -> PeerConnection:
        if peer.is_local:
            (local,) = [each.local for each in self._process.sections.values()]
            self.call_later(0, lambda: self._connect_local_peers(peer, local))
            return LocalPeerConnection(self._scheduler, self._host, local, 0.0)
        self._connections.append(RecordingConnection(peer))
        return self._connections[-1]

    def _connect_local_peers(self, old: Peer, new: Peer) -> None:
        old.status = 110
        new.accept(LocalPeerConnection(self._scheduler, self._host, old, 0.0))

    # --- HaproxyUnderTest

    def start(self) -> None:
        self._process.start()
        self.accept_peer()

    def reload(self) -> None:
        old, self._process = self._process, HaproxyProcess(self._config, self._version, self, has_old_process=True)
        self._process.start()
        self.wait(0.01)
        old.stop(lambda: None)
        self.accept_peer()

    def disconnect(self) -> None:
        self._connections[-1].peer.on_close()
        self._connections[-1].is_open = False

    def accept_peer(self) -> None:
        while not self._connections or not self._connections[-1].is_open:
            self.wait(0.1)
        self._connections[-1].peer.on_data(b"200\n")

    def send_to_haproxy(self, data: bytes) -> None:
        self._connections[-1].peer.on_data(data)

    def read_from_haproxy(self) -> bytes:
        self.wait(0.1)
        sent, self._connections[-1].sent = b"".join(self._connections[-1].sent), []
        return sent

    def set(self, key: str, **values: int) -> None:
        self._process.set_entry(COUNTS.name, COUNTS.key(key), values)
        self.wait(0.01)

    def clear(self, key: str) -> None:
        self._process.clear_entry(COUNTS.name, COUNTS.key(key))

    def request(self, client: str) -> str:
        request = self._process.start_request(APP.key(client), lambda _: True)
        assert request is not None
        self._process.end(request)
        self.wait(0.01)
        return request.server

    def show_table(self, table: StickTable) -> dict[str, dict[str, int | str]]:
        return {
            table.key_text(key): {name: value for name, value in entry.values.items() if isinstance(value, int | str)}
            for key, entry in self._process.show_table(table.name).items()
        }

    def wait(self, seconds: float) -> None:
        self._scheduler.run_until(self._scheduler.now + seconds)
