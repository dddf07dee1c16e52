"""Decides requests: finds their limits by the rules, and takes the hits from `client.limits`.

A request is rejected if one of its limits has not enough hits left, and then it uses up none of them. Only a descriptor
with its own `hits_addend` is charged beyond its limit. With it Envoy reports the usage of a response
(`apply_on_stream_done`), and such a report looks like any other request.

Envoy sends the same bytes for each request of a user, so the agent caches the decoded request with its limits
(`_Plan`). The parts of an answer are cached, too, because protobuf's library would need more time for them than the
rest of a decision."""

from __future__ import annotations

import logging
from collections import Counter, OrderedDict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from rocinante.agents.ratelimit import bounds
from rocinante.agents.ratelimit.metrics import RatelimitTally, RuleFigures
from rocinante.agents.ratelimit.rules import Entry, Limit, LimitRules, Match, Unit, text_of
from rocinante.client.limits import Limits
from rocinante.errors import InvalidArgument
from rocinante.formats.protobuf_wire import varint
from rocinante.pb.envoy import ratelimit_pb2 as pb
from rocinante.ratelimit import window_at
from rocinante.ratelimit.entries import digest_of_entries, text_of_entries
from rocinante.ratelimit.redaction import redact_entries

log = logging.getLogger(__name__)

_OK: Final = b"\x08\x01"
"""The field `code` or `overall_code` with the value OK. Both are the first field of their message."""
_OVER: Final = b"\x08\x02"
"""The field `code` or `overall_code` with the value OVER_LIMIT."""
_KEPT_MAX: Final = 4_096
"""The number of cached parts of each kind. Most answers have the same ones."""


class DescriptorStatus(NamedTuple):
    """The decision on one descriptor."""

    is_over: bool = False
    limit: Limit | None = None
    """None: no limit applies, or it is unlimited."""
    shown: bytes = b""
    """The field `current_limit`, as `encoded_limit` makes it."""
    left: int = 0
    resets_s: int = 0
    is_shadow: bool = False
    """Whether the request exceeds a limit in shadow mode."""
    is_spared: bool = False
    """Whether the request exceeds a limit in quota mode, but passes, because another quota has hits left."""

    def encoded(self) -> bytes:
        """Returns the bytes of a DescriptorStatus."""
        made = _OVER if self.is_over else _OK
        if self.left:
            made += self.shown + b"\x18" + _encoded_number(self.left)
        else:
            made += self.shown
        if self.limit is not None:
            made += _duration(self.resets_s)
        return made + b"\x30\x01" if self.is_shadow else made


class Verdict(NamedTuple):
    """The answer to a request."""

    is_allowed: bool
    statuses: list[DescriptorStatus]
    """The decision on each descriptor of the request, in their order."""

    @property
    def wait_s(self) -> int:
        """The seconds until new windows have begun for all limits that reject the request."""
        return max((status.resets_s for status in self.statuses if status.is_over), default=0)

    def headers(self) -> list[tuple[str, int]]:
        """Returns headers for the client. They describe the limit with the fewest hits left, or the one that rejects
        for the longest time."""
        limited = [(status, status.limit) for status in self.statuses if status.limit is not None]
        if not limited:
            return []
        least, limit = min(limited, key=lambda each: (not each[0].is_over, each[0].left, -each[0].resets_s))
        left, resets_s = least.left, least.resets_s
        return [("RateLimit-Limit", limit.requests), ("RateLimit-Remaining", left), ("RateLimit-Reset", resets_s)]

    def encoded(self, *, with_headers: bool = False) -> bytes:
        """Returns the bytes of a RateLimitResponse. A rejection has the header `retry-after` for the client.
        `with_headers`: also adds those of `headers`."""
        answer = _OK if self.is_allowed else _OVER
        for status in self.statuses:
            made = status.encoded()
            answer += b"\x12" + _encoded_number(len(made)) + made
        if with_headers:
            for name, number in self.headers():
                answer += _header(name, number)
        return answer if self.is_allowed else answer + _header("retry-after", self.wait_s)


@lru_cache(_KEPT_MAX)
def _header(name: str, number: int) -> bytes:
    """Encodes a header for the client (`response_headers_to_add`)."""
    header = pb.RateLimitResponse.Header(key=name, value=str(number))
    return pb.RateLimitResponse(response_headers_to_add=[header]).SerializeToString()


@lru_cache(_KEPT_MAX)
def encoded_limit(limit: Limit) -> bytes:
    """Encodes the field `current_limit` of a DescriptorStatus."""
    made = pb.RateLimitResponse.RateLimit(requests_per_unit=limit.requests, unit=limit.unit.name, name=limit.name)
    return pb.RateLimitResponse.DescriptorStatus(current_limit=made).SerializeToString()


@lru_cache(_KEPT_MAX)
def _duration(seconds: int) -> bytes:
    """Encodes the field `duration_until_reset` of a DescriptorStatus."""
    duration = pb.RateLimitResponse.Duration(seconds=seconds)
    return pb.RateLimitResponse.DescriptorStatus(duration_until_reset=duration).SerializeToString()


_encoded_number: Final = lru_cache(_KEPT_MAX)(varint)


_MOST: Final = 0xFFFF_FFFF
_FREE: Final = DescriptorStatus()
_UNLIMITED: Final = DescriptorStatus(left=_MOST)


Quota = tuple[Entry, ...]
"""Limits in quota mode that count as one: those for the same model of the same backend, or for the same descriptor."""
SecretKeys = tuple[bytes, ...]
"""Descriptor keys whose values come from headers with credentials."""
_QUOTA_KEYS: Final = (b"backend_name", b"model_name_override")


@dataclass(frozen=True, slots=True)
class _Step:
    """One descriptor of a request, with its limit."""

    limit: Limit
    digest: bytes
    hits: int
    is_charged: bool
    """Whether the hits are counted even beyond the limit."""
    is_given_back: bool
    rule: str
    """The rule as a text for people: `shop.user`."""
    key: str
    """The key as a text for people: `ann`, or `route=/cart, user=ann`."""
    figures: RuleFigures
    near: int
    """The count beyond which hits are near the limit."""
    shown: bytes
    """The encoded limit for `DescriptorStatus.shown`."""
    before: int
    """Hits of the request's earlier descriptors that share this count."""
    quota: Quota | None
    """If the request has several quotas, the one of this limit."""


class _Plan(NamedTuple):
    """A decoded request with its limits under the present rules. None: a descriptor without a limit."""

    steps: tuple[_Step | None, ...]
    limited: tuple[_Step, ...]


class Decider:
    """Decides requests, on one thread. `limits` and the rules may be replaced at any time. `is_shadow`: no request is
    rejected, as if all limits were in shadow mode."""

    def __init__(self, limits: Limits, rules: LimitRules, tally: RatelimitTally, *, is_shadow: bool = False) -> None:
        self.limits, self._rules, self._tally, self._is_shadow = limits, rules, tally, is_shadow
        self._plans: OrderedDict[tuple[bytes, SecretKeys], _Plan] = OrderedDict()
        self._now_s = 0
        self._windows: dict[Unit, tuple[int, int]] = {}
        """The cached results of `_window` for the present second."""
        self._unknown: set[bytes] = set()
        """Requested domains that no file has."""
        for _ in self._tally.begin(rules):
            pass

    @property
    def rules(self) -> LimitRules:
        return self._rules

    def use(self, rules: LimitRules) -> Iterator[None]:
        """Replaces the rules, in small steps, because thousands of rules and plans take long. The counts are kept."""
        yield from self._tally.begin(rules)
        old, plans = self._rules, self._plans
        self._rules, self._plans, self._unknown = rules, OrderedDict(), set()
        while plans:
            plans.popitem()
            yield
        yield from old.freed()

    def decide(self, request: bytes, secret_keys: SecretKeys = ()) -> Verdict:
        """Answers an encoded RateLimitRequest. Raises InvalidArgument."""
        plan = self._plans.get((request, secret_keys))
        if plan is None:
            plan = self._plan(request, secret_keys)
            if len(request) <= bounds.PLAN_BYTES_MAX:
                if len(self._plans) >= bounds.PLANS_MAX:
                    self._plans.popitem(last=False)
                self._plans[request, secret_keys] = plan
        now_s = self.limits.now_ms() // 1000
        if now_s != self._now_s:
            self._now_s, self._windows = now_s, {}
        fits = len(plan.limited) < 2 or self._fits(plan.limited)
        charges = fits or self._fits([step for step in plan.limited if not step.is_charged])
        statuses = [_FREE if step is None else self._count_hits(step, fits, charges) for step in plan.steps]
        self._tally.decisions += 1
        for status in statuses:
            if status.is_over and not status.is_spared:
                self._tally.refused += 1
                return Verdict(False, statuses)
        return Verdict(True, statuses)

    def _window(self, unit: Unit) -> tuple[int, int]:
        """Returns the present window of this unit, and the seconds until it ends."""
        length_s = unit.length_s
        found = self._windows[unit] = window_at(length_s, self._now_s * 1000), length_s - self._now_s % length_s
        return found

    def _fits(self, steps: Sequence[_Step]) -> bool:
        """Whether all limits have enough hits left for the request. Of several quotas, one is enough."""
        quotas: dict[Quota, bool] = {}
        """Quota → whether it is used up."""
        for step in steps:
            is_over = not (step.is_given_back or step.limit.is_shadow) and self._check_limit(step)[0]
            if step.quota is not None:
                quotas[step.quota] = quotas.get(step.quota, False) or is_over
            elif is_over:
                return False
        return not quotas or not all(quotas.values())

    def _check_limit(self, step: _Step) -> tuple[bool, int]:
        """Returns whether the hits of one descriptor exceed its limit, and the present count."""
        unit = step.limit.unit
        window, _ = self._windows.get(unit) or self._window(unit)
        used = self.limits.decide(window, step.digest, _MOST, 0)[1]
        return used + step.before + step.hits > step.limit.requests, used

    def _count_hits(self, step: _Step, fits: bool, charges: bool) -> DescriptorStatus:
        """Counts the hits of one descriptor. Without `fits`, another limit rejects the request, so this one counts
        nothing, and only returns the remaining hits. `charges`: it counts the hits all the same if they are charged."""
        limit, figures, hits = step.limit, step.figures, step.hits
        if limit.is_unlimited:
            figures.count(hits, 0)
            return _UNLIMITED
        window, resets_s = self._windows.get(limit.unit) or self._window(limit.unit)
        is_over = False
        if step.is_given_back:
            given_back, used = self.limits.credit(window, step.digest, hits)
            figures.given_back += given_back
        elif fits or (charges and step.is_charged):
            is_within, used = self.limits.decide(window, step.digest, limit.requests, hits, step.is_charged)
            if is_within:
                figures.count(hits, used - step.near)
                return DescriptorStatus(False, limit, step.shown, limit.requests - used, resets_s)
            is_over = True
            if step.is_charged and (within := hits - (used - limit.requests)) > 0:
                figures.count(within, limit.requests - step.near)
                hits -= within
        else:
            is_over, used = self._check_limit(step)
            figures.total_hits += hits * (not is_over)
        if not is_over:
            return DescriptorStatus(False, limit, step.shown, max(0, limit.requests - used), resets_s)
        figures.count_over(hits, is_shadow=limit.is_shadow)
        is_spared = fits and step.quota is not None
        if not (limit.is_shadow or is_spared):
            self.limits.refused(window, step.digest, step.rule, step.key, limit.requests, hits)
        # 0 left, even if fewer hits would still fit: Envoy shows its client the limit with the least left.
        return DescriptorStatus(not limit.is_shadow, limit, step.shown, 0, resets_s, limit.is_shadow, is_spared)

    # --- plans

    def _plan(self, request: bytes, secret_keys: SecretKeys) -> _Plan:
        try:
            asked = pb.RateLimitRequest.FromString(request)
        except DecodeError:
            raise InvalidArgument("request", "is no RateLimitRequest") from None
        if not asked.domain:
            raise InvalidArgument("domain", "is empty")
        if not asked.descriptors:
            raise InvalidArgument("descriptors", "there are none")
        self._log_unknown_domain(asked.domain)
        found = [(each, self._match(asked.domain, each, secret_keys)) for each in asked.descriptors]
        replaced = {name for _, match in found if match is not None for name in match.limit.replaces}
        found = [(each, None if match is None or match.limit.name in replaced else match) for each, match in found]
        quotas = [_quota(each) if match is not None and match.limit.is_quota else None for each, match in found]
        has_several = len({quota for quota in quotas if quota is not None}) > 1
        hits: Counter[tuple[bytes, Unit]] = Counter()
        steps = tuple(
            None
            if match is None
            else self._step(asked, descriptor, match, quota if has_several else None, hits, secret_keys)
            for (descriptor, match), quota in zip(found, quotas, strict=True)
        )
        return _Plan(steps, tuple(step for step in steps if step is not None and not step.limit.is_unlimited))

    def _log_unknown_domain(self, domain: bytes) -> None:
        """Logs an unknown domain once. All of its requests pass, and the usual cause is a misspelt name."""
        if domain in self._rules.domains or domain in self._unknown or len(self._unknown) >= bounds.UNKNOWN_DOMAINS_MAX:
            return
        self._unknown.add(domain)
        known = ", ".join(sorted(map(text_of, self._rules.domains)))
        log.warning("requests of the domain %r pass: the files have limits of %s", text_of(domain), known)

    def _match(self, domain: bytes, descriptor: pb.Descriptor, secret_keys: SecretKeys) -> Match | None:
        entries = [(entry.key, entry.value) for entry in descriptor.entries]
        if not descriptor.HasField("limit"):
            return self._rules.find(domain, entries, secret_keys)
        if domain not in self._rules.domains:
            return None
        asked = descriptor.limit
        try:
            limit = Limit(asked.requests_per_unit, Unit(asked.unit))
        except ValueError:
            raise InvalidArgument("limit.unit", f"{asked.unit} is not known") from None
        return Match(limit, text_of(b".".join(key for key, _ in entries)), tuple(entries))

    def _step(
        self,
        asked: pb.RateLimitRequest,
        descriptor: pb.Descriptor,
        match: Match,
        quota: Quota | None,
        before: Counter[tuple[bytes, Unit]],
        secret_keys: SecretKeys,
    ) -> _Step:
        """Finds the limit of one descriptor. `before`: the hits of the request's earlier descriptors; this one's are
        added to it."""
        limit = replace(match.limit, is_shadow=True) if self._is_shadow else match.limit
        is_charged = descriptor.HasField("hits_addend")
        hits = descriptor.hits_addend.value if is_charged else max(1, asked.hits_addend)
        rule = f"{text_of(asked.domain)}.{match.rule}"
        figures = self._tally.of_rule(text_of(asked.domain), match.rule)
        digest = digest_of_entries(asked.domain, match.counted)
        key = text_of(text_of_entries(redact_entries(match.counted, digest, secret_keys)))
        place, is_given_back = (digest, limit.unit), descriptor.is_negative_hits
        earlier = before[place]
        if not is_given_back:
            before[place] += hits
        near, shown = limit.requests * bounds.NEAR_PERCENT // 100, encoded_limit(limit)
        return _Step(limit, digest, hits, is_charged, is_given_back, rule, key, figures, near, shown, earlier, quota)


def _quota(descriptor: pb.Descriptor) -> Quota:
    entries = tuple((entry.key, entry.value) for entry in descriptor.entries)
    return tuple(entry for entry in entries if entry[0] in _QUOTA_KEYS and entry[1]) or entries
