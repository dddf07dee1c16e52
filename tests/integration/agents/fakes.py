"""A fake host clock and a fake packet capture for agent tests."""

from collections.abc import Iterable

from rocinante.agents.clock import HostClock
from rocinante.agents.sniffer.capture import Endpoint, PacketSink, SkippedFrameCounter
from rocinante.agents.sniffer.packet import get_decoder
from tests.unit.agents.sniffer.packets import ip_packet


class FakeHost:
    """A fake host clock. `elapsed_ms` is the monotonic time, and changing `wall_offset_ms` steps the wall clock."""

    def __init__(self) -> None:
        self.elapsed_ms, self.wall_offset_ms = 50_000, 1_700_000_000_000
        self.clock = HostClock(lambda: self.elapsed_ms, lambda: self.elapsed_ms + self.wall_offset_ms)


class ScriptedCapture:
    """A fake packet capture that performs one scripted step per read."""

    is_pausable = False

    def __init__(self, host: FakeHost, steps: Iterable[str | int]) -> None:
        self._host, self._steps = host, iter(steps)
        self.is_exhausted = False
        self.skipped = SkippedFrameCounter()

    def read(self, sink: PacketSink, timeout_s: float) -> int:
        """Performs the next step: a string is delivered as a packet, and an integer steps the wall clock by that many
        milliseconds."""
        self._host.elapsed_ms += 10
        step = next(self._steps, None)
        if isinstance(step, int):
            self._host.wall_offset_ms += step
        elif step is not None:
            data = bytes(ip_packet(step))
            packet = get_decoder(101)(data, len(data))
            assert packet is not None
            sink(packet, self._host.clock.now_ms())
        self.is_exhausted = step is None
        return 1

    def exclude_endpoints(self, endpoints: Iterable[Endpoint]) -> None: ...

    def count_dropped(self) -> int:
        return 0

    def close(self) -> None: ...
