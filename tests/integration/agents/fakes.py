"""A fake host clock and a fake packet capture for agent tests."""

from __future__ import annotations

from collections.abc import Iterable

from rocinante.agents.clock import HostClock
from rocinante.agents.sniffer.capture import Endpoint, Sink, Tally
from rocinante.agents.sniffer.packet import decoder
from tests.unit.agents.sniffer.packets import ip_packet


class Host:
    """A fake host clock. `elapsed_ms` is the monotonic time, and changing `wall_offset_ms` steps the wall clock."""

    def __init__(self) -> None:
        self.passed_ms, self.set_by_ms = 50_000, 1_700_000_000_000
        self.clock = HostClock(lambda: self.passed_ms, lambda: self.passed_ms + self.set_by_ms)


class Given:
    """A fake packet capture that performs one scripted step per read."""

    can_wait = False

    def __init__(self, host: Host, steps: Iterable[str | int]) -> None:
        self._host, self._steps = host, iter(steps)
        self.ended = False
        self.tally = Tally()

    def read(self, sink: Sink, timeout_s: float) -> int:
        """Performs the next step: a string is delivered as a packet, and an integer steps the wall clock by that many
        milliseconds."""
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
