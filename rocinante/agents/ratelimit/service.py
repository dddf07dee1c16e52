"""Decides rate limit requests: matches their descriptors against the rules and counts the hits in `client.limits`.

A request is rejected if any of its limits has too few hits remaining, in which case it consumes none of them. Only a
descriptor with its own `hits_addend` is charged beyond its limit. Envoy uses that field to report the usage of a
response (`apply_on_stream_done`), and such a report is indistinguishable from any other request.

Envoy sends identical bytes for every request of a user, so the agent caches the decoded request with its limits (see
`_RequestPlan`). Encoded response fields are cached as well, because the protobuf library would take longer to encode
them than the rest of the decision takes."""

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
"""Encoded `code` or `overall_code` field with the value OK. Each is the first field of its message."""
_OVER: Final = b"\x08\x02"
"""Encoded `code` or `overall_code` field with the value OVER_LIMIT."""
_KEPT_MAX: Final = 4_096
"""Size of each cache of encoded response fields. Most responses share the same fields."""


class DescriptorStatus(NamedTuple):
    """Rate limit decision for one descriptor of a request."""

    is_over: bool = False
    limit: Limit | None = None
    """Limit that applies, or None if there is none or it is unlimited."""
    shown: bytes = b""
    """The `current_limit` field, as encoded by `encode_limit`."""
    left: int = 0
    resets_s: int = 0
    is_shadow: bool = False
    """Whether the request exceeds a limit that is in shadow mode."""
    is_spared: bool = False
    """Whether the request exceeds a limit in quota mode but is allowed because another quota has hits remaining."""

    def encoded(self) -> bytes:
        """Encodes this status as a DescriptorStatus protobuf message."""
        made = _OVER if self.is_over else _OK
        if self.left:
            made += self.shown + b"\x18" + _encoded_number(self.left)
        else:
            made += self.shown
        if self.limit is not None:
            made += _duration(self.resets_s)
        return made + b"\x30\x01" if self.is_shadow else made


class Verdict(NamedTuple):
    """Rate limit decision for an entire request."""

    is_allowed: bool
    statuses: list[DescriptorStatus]
    """Decision for each descriptor, in request order."""

    @property
    def wait_s(self) -> int:
        """Seconds until all limits that reject the request have started a new window."""
        return max((status.resets_s for status in self.statuses if status.is_over), default=0)

    def headers(self) -> list[tuple[str, int]]:
        """Returns the `RateLimit-*` response headers. They describe the limit that rejects the request for the longest
        time, or else the one with the fewest hits remaining."""
        limited = [(status, status.limit) for status in self.statuses if status.limit is not None]
        if not limited:
            return []
        least, limit = min(limited, key=lambda each: (not each[0].is_over, each[0].left, -each[0].resets_s))
        left, resets_s = least.left, least.resets_s
        return [("RateLimit-Limit", limit.requests), ("RateLimit-Remaining", left), ("RateLimit-Reset", resets_s)]

    def encoded(self, *, with_headers: bool = False) -> bytes:
        """Encodes this verdict as a RateLimitResponse. A rejection includes a `retry-after` header for the client.
        `with_headers` adds the headers from `build_headers`."""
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
    """Encodes a response header for the client as a `response_headers_to_add` field."""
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
"""Identifies the quota-mode limits that count as one quota: those for the same model on the same backend, or for the
same descriptor."""
SecretKeys = tuple[bytes, ...]
"""Descriptor keys whose values come from headers that carry credentials."""
_QUOTA_KEYS: Final = (b"backend_name", b"model_name_override")


@dataclass(frozen=True, slots=True)
class _Step:
    """One descriptor of a request, resolved to its limit and counter."""

    limit: Limit
    digest: bytes
    hits: int
    is_charged: bool
    """Whether the hits are counted even if they exceed the limit."""
    is_given_back: bool
    rule: str
    """Rule name for display, such as `shop.user`."""
    key: str
    """Counter key for display, such as `ann` or `route=/cart, user=ann`."""
    figures: RuleFigures
    near: int
    """Count above which hits are considered near the limit."""
    shown: bytes
    """Encoded limit for `DescriptorStatus.encoded_limit`."""
    before: int
    """Hits of earlier descriptors in the same request that share this counter."""
    quota: Quota | None
    """Quota that this limit belongs to, if the request has several quotas."""


class _Plan(NamedTuple):
    """A decoded request with its limits under the current rules. A step is None for a descriptor without a limit."""

    steps: tuple[_Step | None, ...]
    limited: tuple[_Step, ...]


class Decider:
    """Decides whether rate limit requests are allowed. Must be used from a single thread.

    `limits` and the rules may be replaced at any time. With `is_shadow`, all limits behave as in shadow mode and no
    request is rejected."""

    def __init__(self, limits: Limits, rules: LimitRules, tally: RatelimitTally, *, is_shadow: bool = False) -> None:
        self.limits, self._rules, self._tally, self._is_shadow = limits, rules, tally, is_shadow
        self._plans: OrderedDict[tuple[bytes, SecretKeys], _Plan] = OrderedDict()
        self._now_s = 0
        self._windows: dict[Unit, tuple[int, int]] = {}
        """Results of `_compute_window`, cached for the current second."""
        self._unknown: set[bytes] = set()
        """Requested domains that are not defined in any limit file."""
        for _ in self._tally.begin(rules):
            pass

    @property
    def rules(self) -> LimitRules:
        return self._rules

    def use(self, rules: LimitRules) -> Iterator[None]:
        """Replaces the rules and keeps the counters. Yields between small steps, because processing thousands of rules
        and cached plans is slow."""
        yield from self._tally.begin(rules)
        old, plans = self._rules, self._plans
        self._rules, self._plans, self._unknown = rules, OrderedDict(), set()
        while plans:
            plans.popitem()
            yield
        yield from old.freed()

    def decide(self, request: bytes, secret_keys: SecretKeys = ()) -> Verdict:
        """Decides an encoded RateLimitRequest and counts its hits. Raises InvalidArgument if the request is invalid."""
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
        """Computes and caches the current window of a time unit and the seconds until it ends."""
        length_s = unit.length_s
        found = self._windows[unit] = window_at(length_s, self._now_s * 1000), length_s - self._now_s % length_s
        return found

    def _fits(self, steps: Sequence[_Step]) -> bool:
        """Returns whether all limits have enough hits remaining for the request. If there are several quotas, one of
        them suffices."""
        quotas: dict[Quota, bool] = {}
        """Maps a quota to whether it is exhausted."""
        for step in steps:
            is_over = not (step.is_given_back or step.limit.is_shadow) and self._check_limit(step)[0]
            if step.quota is not None:
                quotas[step.quota] = quotas.get(step.quota, False) or is_over
            elif is_over:
                return False
        return not quotas or not all(quotas.values())

    def _check_limit(self, step: _Step) -> tuple[bool, int]:
        """Returns whether the hits of one descriptor would exceed its limit, and the current count."""
        unit = step.limit.unit
        window, _ = self._windows.get(unit) or self._window(unit)
        used = self.limits.decide(window, step.digest, _MOST, 0)[1]
        return used + step.before + step.hits > step.limit.requests, used

    def _count_hits(self, step: _Step, fits: bool, charges: bool) -> DescriptorStatus:
        """Counts the hits of one descriptor and returns its status.

        If `fits` is False, another limit rejects the request, so this one only reports its remaining hits. If
        `can_charge` is set, a step with `is_charged` is counted anyway."""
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
        # Report 0 remaining even if fewer hits would fit, because Envoy shows its client the limit with the fewest
        # remaining.
        return DescriptorStatus(not limit.is_shadow, limit, step.shown, 0, resets_s, limit.is_shadow, is_spared)

    # --- request plans

    def _plan(self, request: bytes, secret_keys: SecretKeys) -> _Plan:
        try:
            asked = pb.RateLimitRequest.FromString(request)
        except DecodeError:
            raise InvalidArgument("request", "is not a valid RateLimitRequest") from None
        if not asked.domain:
            raise InvalidArgument("domain", "must not be empty")
        if not asked.descriptors:
            raise InvalidArgument("descriptors", "must not be empty")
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
        """Logs a warning the first time an unknown domain is requested. All of its requests are allowed, and the usual
        cause is a misspelled name."""
        if domain in self._rules.domains or domain in self._unknown or len(self._unknown) >= bounds.UNKNOWN_DOMAINS_MAX:
            return
        self._unknown.add(domain)
        known = ", ".join(sorted(map(text_of, self._rules.domains)))
        log.warning("allowing all requests for unknown domain %r; the limit files define %s", text_of(domain), known)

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
            raise InvalidArgument("limit.unit", f"{asked.unit} is not a known time unit") from None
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
        """Builds the plan step for one descriptor. `hits_by_counter` holds the hits of the request's earlier
        descriptors, and this descriptor's hits are added to it."""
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
