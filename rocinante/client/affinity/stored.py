"""The parts of a stored flow record that an affinity needs, read without decoding the rest."""

import sys
from functools import lru_cache
from typing import Final, NamedTuple

from rocinante.client.flow_lookup import FlowLookupResult
from rocinante.flows import Backend, unpack_record
from rocinante.flows.filter import unpack_backend
from rocinante.flows.key import unmap_address
from rocinante.flows.layout import FLAGS_OFFSET, REVERSED
from rocinante.flows.value import times_ms

_SHARED_BACKENDS_MAX: Final = 4096


class StoredAssignment(NamedTuple):
    """A flow record that has a backend."""

    backend: Backend
    deadline_ms: int
    updated_ms: int
    origin: str
    key: bytes
    value: bytes

    @property
    def is_reversed(self) -> bool:
        """Whether the client is the second endpoint of the key."""
        return bool(self.value[FLAGS_OFFSET + 1] & REVERSED)

    @property
    def has_other_state(self) -> bool:
        """Whether the record has fields that an affinity never writes, as those of gateways and sniffers do."""
        record = unpack_record(self.key, self.value)
        has_traffic = record.tcp_state or record.packets_original or record.packets_reply
        return bool(has_traffic or record.reply or record.mark or record.backend_name or record.application_data)


@lru_cache(maxsize=_SHARED_BACKENDS_MAX)
def intern_backend(address: bytes, port: int) -> Backend:
    """Returns one object for all flows of a backend, which saves about 100 bytes per flow."""
    return Backend(unmap_address(address), port)


def parse_stored(origin: str, key: bytes, value: bytes) -> StoredAssignment | None:
    """Reads an encoded record. Returns None if it has no backend."""
    if (endpoint := unpack_backend(value)) is None:
        return None
    deadline_ms, updated_ms = times_ms(value)
    return StoredAssignment(intern_backend(*endpoint), deadline_ms, updated_ms, sys.intern(origin), key, value)


def parse_lookup(result: FlowLookupResult) -> list[StoredAssignment | None]:
    """Reads the records of a response in request order."""
    return [pair and parse_stored(result.origin(number), *pair) for number, pair in enumerate(result.pairs())]
