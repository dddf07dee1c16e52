"""Runs peer scripts against the HAProxy model in virtual time."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from rocinante.sticks import StickTable
from tests.sim.scheduler import Handle, World

from .balancer import Between
from .model.peer import Peer, Wire
from .model.process import Config, Process
from .model.versions import Version
from .processes import Place
from .scripts import APP, COUNTS, SERVERS, TABLES


@dataclass(slots=True, eq=False)
class Line:
    """HAProxy's end of a peer connection, which buffers the data that HAProxy sends."""

    peer: Peer
    said: list[bytes] = field(default_factory=list)
    is_open: bool = True

    def send(self, data: bytes) -> None:
        self.said.append(data)

    def close(self) -> None:
        self.is_open = False


class ModelSubject:
    def __init__(self, version: Version) -> None:
        self._world, self._place = World(0), Place("script", offset=1_000)
        self._lines: list[Line] = []
        self._config = Config(
            "balancer", {"cluster": ["script"]}, dict.fromkeys(TABLES, "cluster"), SERVERS, sticky=APP.name
        )
        self._version = version
        self._process = Process(self._config, version, self)

    # --- ProcessEnv

    def now_ms(self) -> int:
        return round((self._place.offset + self._world.now) * 1_000)

    def chance(self) -> float:
        return 0.5

    def later(self, delay_ms: int, act: Callable[[], None]) -> Handle:
        self._world.at(delay_ms / 1_000, self._place, "haproxy", act)
        return self._world.handle()

    def dial(self, peer: Peer) -> Wire:
        if peer.is_local:
            (local,) = [each.local for each in self._process.sections.values()]
            self.later(0, lambda: self._connect(peer, local))
            return Between(self._world, self._place, local, 0.0)
        self._lines.append(Line(peer))
        return self._lines[-1]

    def _connect(self, old: Peer, new: Peer) -> None:
        old.status = 110
        new.accept(Between(self._world, self._place, old, 0.0))

    # --- HaproxyUnderTest

    def start(self) -> None:
        self._process.start()
        self.return_()

    def reload(self) -> None:
        old, self._process = self._process, Process(self._config, self._version, self, follows=True)
        self._process.start()
        self.wait(0.01)
        old.stop(lambda: None)
        self.return_()

    def leave(self) -> None:
        self._lines[-1].peer.closed()
        self._lines[-1].is_open = False

    def return_(self) -> None:
        while not self._lines or not self._lines[-1].is_open:
            self.wait(0.1)
        self._lines[-1].peer.received(b"200\n")

    def say(self, data: bytes) -> None:
        self._lines[-1].peer.received(data)

    def heard(self) -> bytes:
        self.wait(0.1)
        said, self._lines[-1].said = b"".join(self._lines[-1].said), []
        return said

    def set(self, key: str, **values: int) -> None:
        self._process.set(COUNTS.name, COUNTS.key(key), values)
        self.wait(0.01)

    def clear(self, key: str) -> None:
        self._process.clear(COUNTS.name, COUNTS.key(key))

    def request(self, client: str) -> str:
        begun = self._process.begin(APP.key(client), lambda _: True)
        assert begun is not None
        self._process.end(begun)
        self.wait(0.01)
        return begun.server

    def shown(self, table: StickTable) -> dict[str, dict[str, int | str]]:
        return {
            table.key_text(key): {name: value for name, value in entry.values.items() if isinstance(value, int | str)}
            for key, entry in self._process.shown(table.name).items()
        }

    def wait(self, seconds: float) -> None:
        self._world.run_until(self._world.now + seconds)
