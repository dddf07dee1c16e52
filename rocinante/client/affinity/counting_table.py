"""A mirror's table that also keeps the number of each backend's sessions."""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from operator import itemgetter
from typing import Final

from rocinante.client.affinity.stored import intern_backend
from rocinante.client.mirror.table import MirrorTable
from rocinante.flows import Backend, FlowFilter
from rocinante.flows.filter import unpack_backend

_SESSION_KEY_SUFFIX: Final = bytes(2)
"""The source port of a session. That of a listing is not 0."""
_get_update_time: Final = itemgetter(slice(8, 16))


class SessionCountingTable(MirrorTable):
    """Holds the flows of one service. A session that several datacenters have counts once, with its newest record."""

    def __init__(self, flow_filter: FlowFilter) -> None:
        super().__init__(flow_filter, columns_only=False)
        self.session_counts: dict[Backend, int] = {}
        """Other threads may look up a backend, but must not iterate."""

    def _update_values(self, values: dict[bytes, bytes], pairs: Iterable[tuple[bytes, bytes]]) -> None:
        changes = dict(pairs)
        before = self._count_sessions(changes)
        values.update(changes)
        self._apply_difference(before, self._count_sessions(changes))

    def _remove_values(self, values: dict[bytes, bytes], keys: Collection[bytes]) -> None:
        before = self._count_sessions(keys)
        super()._remove_values(values, keys)
        self._apply_difference(before, self._count_sessions(keys))

    def _count_sessions(self, keys: Iterable[bytes]) -> Counter[tuple[bytes, int] | None]:
        sessions = [key for key in keys if key.endswith(_SESSION_KEY_SUFFIX)]
        return Counter(map(unpack_backend, self._find_newest_values(sessions)))

    def _find_newest_values(self, keys: Iterable[bytes]) -> Iterator[bytes]:
        if self.sole_origin is not None:
            return filter(None, map(self.sole_origin[1], keys))
        versions = ([values[key] for _, values in self.origin_dicts or () if key in values] for key in keys)
        return (max(found, key=_get_update_time) for found in versions if found)

    def _apply_difference(
        self, before: Counter[tuple[bytes, int] | None], after: Counter[tuple[bytes, int] | None]
    ) -> None:
        for endpoint in before.keys() | after.keys():
            if endpoint is not None and (change := after.get(endpoint, 0) - before.get(endpoint, 0)):
                backend = intern_backend(*endpoint)
                if count := self.session_counts.get(backend, 0) + change:
                    self.session_counts[backend] = count
                else:
                    del self.session_counts[backend]
