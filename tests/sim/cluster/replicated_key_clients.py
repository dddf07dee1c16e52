"""Simulated clients of replicated keys. Each value is written only once, so its replication can be traced."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from rocinante.pb.etcd import rpc_pb2
from rocinante.state.command import Kind
from tests.sim.cluster.base_client import Caller, Tally
from tests.sim.scheduler import World

if TYPE_CHECKING:
    from tests.sim.cluster.host import Host

PREFIX: Final = "shared/"
KEYS: Final = tuple(f"{PREFIX}{name}".encode() for name in "abc")
_BEHIND: Final = b"shared0"
"""End of the range that contains all replicated keys."""


class LinkedKeyClient(Caller):
    """A client that puts and deletes replicated keys. `key_invariants.py` checks the outcomes in the log."""

    def __init__(
        self, world: World, number: int, hosts: Callable[[], list[Host]], tally: Tally, datacenter: str
    ) -> None:
        super().__init__(world, number, hosts, tally)
        self._datacenter = datacenter.encode()

    def call(self) -> None:
        self.idle = False
        random = self.world.random
        key, chance = random.choice(KEYS), random.random()
        if chance < 0.25:
            range_end = _BEHIND if chance < 0.1 else b""
            kind, body = Kind.KV_DELETE, rpc_pb2.DeleteRangeRequest(key=key, range_end=range_end).SerializeToString()
        else:
            value = b"%s-%x" % (self._datacenter, random.getrandbits(64))
            kind, body = Kind.KV_PUT, rpc_pb2.PutRequest(key=key, value=value).SerializeToString()
        self.write(kind, lambda _host: body, self._ended)

    def _ended(self, _result: object) -> None:
        self.tally.done += 1
