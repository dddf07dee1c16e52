"""A fake host clock and a fake packet capture for agent tests."""

from __future__ import annotations

from collections.abc import Iterable

from rocinante.agents.clock import HostClock
from rocinante.agents.sniffer.capture import Endpoint, Sink, Tally
from rocinante.agents.sniffer.packet import decoder
from tests.unit.agents.sniffer.packets import ip_packet


class Host:
    """A host whose wall clock is set: `set_by_ms` changes, `passed_ms` goes on."""

    def __init__(self) -> None:
        self.passed_ms, self.set_by_ms = 50_000, 1_700_000_000_000
        self.clock = HostClock(lambda: self.passed_ms, lambda: self.passed_ms + self.set_by_ms)


class Given:
    """A capture whose packets come one at each read, and then what the test wants to happen."""

    can_wait = False

    def __init__(self, host: Host, steps: Iterable[str | int]) -> None:
        self._host, self._steps = host, iter(steps)
        self.ended = False
        self.tally = Tally()

    def read(self, sink: Sink, timeout_s: float) -> int:
        """Takes the next step: a text is a packet, a number sets the clock by so many milliseconds."""
        self._host.passed_ms += 10
        step = next(self._steps, None)
        if isinstance(step, int):
            self._host.set_by_ms += step
        elif step is not None:
            data = bytes(ip_packet(step))
            packet = decoder(101)(data, len(data))
            assert packet is not None
            sink(packet, self._host.clock.now_ms())
        self.ended = step is None
        return 1

    def leave_out(self, endpoints: Iterable[Endpoint]) -> None: ...

    def dropped(self) -> int:
        return 0

    def close(self) -> None: ...
