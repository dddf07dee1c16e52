"""Groups the requests that a client sends before it has a cookie, so that they reach one backend.

A browser keeps the cookie of the last response, while the application may have started its session in an earlier one.
A *client* is an address and a User-Agent, which many users can share. To spread those, a group ends when one of its
cookies returns, when it is full, and after `FIRST_GROUP_S`.

A group's seed depends only on its client, the clock, and the number of the client's groups in the current period.
Agents that each get some of the requests thus choose one backend, if they agree about that number and the load."""

from collections import OrderedDict
from dataclasses import dataclass
from hashlib import blake2s
from typing import Final

from rocinante.agents.affinity import constants
from rocinante.flows import Backend
from rocinante.net.http1 import HttpRequest

_SEED_BYTES: Final = 8


@dataclass(slots=True)
class RequestGroup:
    seed: int
    started_s: float
    number: int
    """The number of the client's earlier groups in the same period."""
    size: int = 1
    has_ended: bool = False
    backend: Backend | None = None


class FirstRequestGroups:
    """The latest group of each recent client of one service. All times are Unix times."""

    def __init__(self) -> None:
        self._by_client = OrderedDict[bytes, RequestGroup]()
        self._by_key = OrderedDict[int, RequestGroup]()
        """By the hash of a key, which can be long."""

    def join(self, request: HttpRequest, now_s: float) -> RequestGroup | None:
        """Returns the group of a request without a key, or None if the request does not identify a client."""
        if (client := _identify_client(request)) is None:
            return None
        latest = self._by_client.get(client)
        if latest is not None and _can_join(latest, request, now_s):
            latest.size += 1
            return latest
        period = _get_period(now_s)
        number = latest.number + 1 if latest is not None and _get_period(latest.started_s) == period else 0
        seed = blake2s(b"%b %d %d" % (client, period, number), digest_size=_SEED_BYTES).digest()
        group = self._by_client[client] = RequestGroup(int.from_bytes(seed), now_s, number)
        self._by_client.move_to_end(client)
        if len(self._by_client) > constants.FIRST_GROUPS_MAX:
            self._by_client.popitem(last=False)
        return group

    def find(self, request: HttpRequest) -> RequestGroup | None:
        """Returns the latest group of a request's client."""
        return None if (client := _identify_client(request)) is None else self._by_client.get(client)

    def record_key(self, group: RequestGroup, key: bytes) -> None:
        """Records a key that a response of the group has set."""
        self._by_key[hash(key)] = group
        if len(self._by_key) > constants.FIRST_GROUPS_MAX:
            self._by_key.popitem(last=False)

    def record_return(self, key: bytes) -> None:
        """Ends the group in which a key was set. Its client has a cookie now, so the next request is another user's."""
        if (group := self._by_key.pop(hash(key), None)) is not None:
            group.has_ended = True


def _identify_client(request: HttpRequest) -> bytes | None:
    """Uses only the first address, because the later ones are proxies that can differ between two requests."""
    if not (user_agent := request.headers.get(b"user-agent")):
        return None
    address = request.headers.get(b"x-forwarded-for", b"").partition(b",")[0].strip()
    return blake2s(b"%b %b" % (address, user_agent), digest_size=_SEED_BYTES).digest()


def _can_join(group: RequestGroup, request: HttpRequest, now_s: float) -> bool:
    is_resource = request.headers.get(b"sec-fetch-dest", b"") not in (b"", b"document")
    size_max = constants.FIRST_GROUP_RESOURCES_MAX if is_resource else constants.FIRST_GROUP_REQUESTS_MAX
    return not group.has_ended and group.size < size_max and now_s < group.started_s + constants.FIRST_GROUP_S


def _get_period(now_s: float) -> int:
    return int(now_s // constants.FIRST_GROUP_PERIOD_S)
