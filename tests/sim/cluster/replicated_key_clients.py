"""Simulated clients of replicated keys. Each value is written only once, so its replication can be traced."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from rocinante.pb.etcd import rpc_pb2
from rocinante.state.command import CommandKind
from tests.sim.cluster.base_client import BaseClient, CallStats
from tests.sim.scheduler import Scheduler

if TYPE_CHECKING:
    from tests.sim.cluster.host import Host

REPLICATED_PREFIX: Final = "shared/"
REPLICATED_KEYS: Final = tuple(f"{REPLICATED_PREFIX}{name}".encode() for name in "abc")
_RANGE_END: Final = b"shared0"
"""End of the range that contains all replicated keys."""


class ReplicatedKeyClient(BaseClient):
    """A client that puts and deletes replicated keys. `key_invariants.py` checks the outcomes in the log."""

    def __init__(
        self, scheduler: Scheduler, number: int, hosts: Callable[[], list[Host]], stats: CallStats, datacenter: str
    ) -> None:
        super().__init__(scheduler, number, hosts, stats)
        self._datacenter = datacenter.encode()

    def start_call(self) -> None:
        self.idle = False
        random = self.scheduler.random
        key, sample = random.choice(REPLICATED_KEYS), random.random()
        if sample < 0.25:
            range_end = _RANGE_END if sample < 0.1 else b""
            kind, body = (
                CommandKind.KV_DELETE,
                rpc_pb2.DeleteRangeRequest(key=key, range_end=range_end).SerializeToString(),
            )
        else:
            value = b"%s-%x" % (self._datacenter, random.getrandbits(64))
            kind, body = CommandKind.KV_PUT, rpc_pb2.PutRequest(key=key, value=value).SerializeToString()
        self.write(kind, lambda _host: body, self._on_result)

    def _on_result(self, _result: object) -> None:
        self.stats.done += 1
