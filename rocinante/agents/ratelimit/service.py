"""Decides rate limit requests: matches their descriptors against the rules and counts the hits in `client.limits`.

A request is rejected if any of its limits has too few hits remaining, in which case it consumes none of them. Only a
descriptor with its own `hits_addend` is charged beyond its limit. Envoy uses that field to report the usage of a
response (`apply_on_stream_done`), and such a report is indistinguishable from any other request.

Envoy sends identical bytes for every request of a user, so the agent caches the decoded request with its limits (see
`_ResolvedRequest`). Encoded response fields are cached as well, because the protobuf library would take longer to
encode them than the rest of the decision takes."""

import logging
from collections import Counter, OrderedDict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from rocinante.agents.ratelimit import constants
from rocinante.agents.ratelimit.metrics import RatelimitCounters, RuleCounters
from rocinante.agents.ratelimit.rules import (
    DescriptorEntry,
    LimitDefinition,
    LimitRules,
    RuleMatch,
    TimeUnit,
    decode_for_display,
)
from rocinante.client.rate_limits import RateLimitClient
from rocinante.errors import InvalidArgument
from rocinante.formats.protobuf_wire import encode_varint
from rocinante.pb.envoy import ratelimit_pb2 as pb
from rocinante.ratelimit import get_window_id
from rocinante.ratelimit.counter_encoding import compute_descriptor_digest, format_descriptor
from rocinante.ratelimit.redaction import redact_entries

log = logging.getLogger(__name__)

_CODE_OK: Final = b"\x08\x01"
"""Encoded `code` or `overall_code` field with the value OK. Each is the first field of its message."""
_CODE_OVER_LIMIT: Final = b"\x08\x02"
"""Encoded `code` or `overall_code` field with the value OVER_LIMIT."""
_ENCODING_CACHE_SIZE: Final = 4_096
"""Size of each cache of encoded response fields. Most responses share the same fields."""


class DescriptorStatus(NamedTuple):
    """Rate limit decision for one descriptor of a request."""

    is_over_limit: bool = False
    limit: LimitDefinition | None = None
    """Limit that applies, or None if there is none or it is unlimited."""
    encoded_limit: bytes = b""
    """The `current_limit` field, as encoded by `encode_current_limit`."""
    remaining: int = 0
    reset_after_s: int = 0
    is_shadow: bool = False
    """Whether the request exceeds a limit that is in shadow mode."""
    is_allowed_by_other_quota: bool = False
    """Whether the request exceeds a limit in quota mode but is allowed because another quota has hits remaining."""

    def encode(self) -> bytes:
        """Encodes this status as a DescriptorStatus protobuf message."""
        encoded = _CODE_OVER_LIMIT if self.is_over_limit else _CODE_OK
        if self.remaining:
            encoded += self.encoded_limit + b"\x18" + _encode_varint(self.remaining)
        else:
            encoded += self.encoded_limit
        if self.limit is not None:
            encoded += _encode_duration(self.reset_after_s)
        return encoded + b"\x30\x01" if self.is_shadow else encoded


class RatelimitVerdict(NamedTuple):
    """Rate limit decision for an entire request."""

    is_allowed: bool
    statuses: list[DescriptorStatus]
    """Decision for each descriptor, in request order."""

    @property
    def retry_after_s(self) -> int:
        """Seconds until all limits that reject the request have started a new window."""
        return max((status.reset_after_s for status in self.statuses if status.is_over_limit), default=0)

    def build_headers(self) -> list[tuple[str, int]]:
        """Returns the `RateLimit-*` response headers. They describe the limit that rejects the request for the longest
        time, or else the one with the fewest hits remaining."""
        limited = [(status, status.limit) for status in self.statuses if status.limit is not None]
        if not limited:
            return []
        tightest, limit = min(
            limited, key=lambda pair: (not pair[0].is_over_limit, pair[0].remaining, -pair[0].reset_after_s)
        )
        remaining, reset_after_s = tightest.remaining, tightest.reset_after_s
        return [
            ("RateLimit-Limit", limit.requests),
            ("RateLimit-Remaining", remaining),
            ("RateLimit-Reset", reset_after_s),
        ]

    def encode(self, *, with_headers: bool = False) -> bytes:
        """Encodes this verdict as a RateLimitResponse. A rejection includes a `retry-after` header for the client.
        `with_headers` adds the headers from `build_headers`."""
        response = _CODE_OK if self.is_allowed else _CODE_OVER_LIMIT
        for status in self.statuses:
            encoded_status = status.encode()
            response += b"\x12" + _encode_varint(len(encoded_status)) + encoded_status
        if with_headers:
            for name, number in self.build_headers():
                response += _encode_header(name, number)
        return response if self.is_allowed else response + _encode_header("retry-after", self.retry_after_s)


@lru_cache(_ENCODING_CACHE_SIZE)
def _encode_header(name: str, number: int) -> bytes:
    """Encodes a response header for the client as a `response_headers_to_add` field."""
    header = pb.RateLimitResponse.Header(key=name, value=str(number))
    return pb.RateLimitResponse(response_headers_to_add=[header]).SerializeToString()


@lru_cache(_ENCODING_CACHE_SIZE)
def encode_current_limit(limit: LimitDefinition) -> bytes:
    """Encodes the field `current_limit` of a DescriptorStatus."""
    message = pb.RateLimitResponse.RateLimit(requests_per_unit=limit.requests, unit=limit.unit.name, name=limit.name)
    return pb.RateLimitResponse.DescriptorStatus(current_limit=message).SerializeToString()


@lru_cache(_ENCODING_CACHE_SIZE)
def _encode_duration(seconds: int) -> bytes:
    """Encodes the field `duration_until_reset` of a DescriptorStatus."""
    duration = pb.RateLimitResponse.Duration(seconds=seconds)
    return pb.RateLimitResponse.DescriptorStatus(duration_until_reset=duration).SerializeToString()


_encode_varint: Final = lru_cache(_ENCODING_CACHE_SIZE)(encode_varint)


_UINT32_MAX: Final = 0xFFFF_FFFF
_NO_LIMIT_STATUS: Final = DescriptorStatus()
_UNLIMITED_STATUS: Final = DescriptorStatus(remaining=_UINT32_MAX)


QuotaKey = tuple[DescriptorEntry, ...]
"""Identifies the quota-mode limits that count as one quota: those for the same model on the same backend, or for the
same descriptor."""
SecretKeys = tuple[bytes, ...]
"""Descriptor keys whose values come from headers that carry credentials."""
_QUOTA_KEYS: Final = (b"backend_name", b"model_name_override")


@dataclass(frozen=True, slots=True)
class _ResolvedDescriptor:
    """One descriptor of a request, resolved to its limit and counter."""

    limit: LimitDefinition
    digest: bytes
    hits: int
    is_charged: bool
    """Whether the hits are counted even if they exceed the limit."""
    is_refund: bool
    rule: str
    """Rule name for display, such as `shop.user`."""
    key: str
    """Counter key for display, such as `ann` or `route=/cart, user=ann`."""
    counters: RuleCounters
    near_threshold: int
    """Count above which hits are considered near the limit."""
    encoded_limit: bytes
    """Encoded limit for `DescriptorStatus.encoded_limit`."""
    earlier_hits: int
    """Hits of earlier descriptors in the same request that share this counter."""
    quota: QuotaKey | None
    """Quota that this limit belongs to, if the request has several quotas."""


class _ResolvedRequest(NamedTuple):
    """A decoded request with its limits under the current rules. A descriptor without a limit resolves to None."""

    steps: tuple[_ResolvedDescriptor | None, ...]
    limited_steps: tuple[_ResolvedDescriptor, ...]


class RatelimitDecider:
    """Decides whether rate limit requests are allowed. Must be used from a single thread.

    `limits` and the rules may be replaced at any time. With `is_shadow`, all limits behave as in shadow mode and no
    request is rejected."""

    def __init__(
        self, limits: RateLimitClient, rules: LimitRules, counters: RatelimitCounters, *, is_shadow: bool = False
    ) -> None:
        self.limits = limits
        self._rules = rules
        self._counters = counters
        self._is_shadow = is_shadow
        self._plans: OrderedDict[tuple[bytes, SecretKeys], _ResolvedRequest] = OrderedDict()
        self._now_s = 0
        self._windows: dict[TimeUnit, tuple[int, int]] = {}
        """Results of `_compute_window`, cached for the current second."""
        self._unknown_domains: set[bytes] = set()
        """Requested domains that are not defined in any limit file."""
        for _ in self._counters.preallocate(rules):
            pass

    @property
    def rules(self) -> LimitRules:
        return self._rules

    def replace_rules(self, rules: LimitRules) -> Iterator[None]:
        """Replaces the rules and keeps the counters. Yields between small steps, because processing thousands of rules
        and cached requests is slow."""
        yield from self._counters.preallocate(rules)
        old_rules, plans = self._rules, self._plans
        self._rules = rules
        self._plans = OrderedDict()
        self._unknown_domains = set()
        while plans:
            plans.popitem()
            yield
        yield from old_rules.free_incrementally()

    def decide(self, request: bytes, secret_keys: SecretKeys = ()) -> RatelimitVerdict:
        """Decides an encoded RateLimitRequest and counts its hits. Raises InvalidArgument if the request is invalid."""
        plan = self._plans.get((request, secret_keys))
        if plan is None:
            plan = self._resolve_request(request, secret_keys)
            if len(request) <= constants.CACHED_REQUEST_BYTES_MAX:
                if len(self._plans) >= constants.CACHED_PLANS_MAX:
                    self._plans.popitem(last=False)
                self._plans[request, secret_keys] = plan
        now_s = self.limits.now_ms() // 1000
        if now_s != self._now_s:
            self._now_s, self._windows = now_s, {}
        fits = len(plan.limited_steps) < 2 or self._is_within_limits(plan.limited_steps)
        can_charge = fits or self._is_within_limits([step for step in plan.limited_steps if not step.is_charged])
        statuses = [
            _NO_LIMIT_STATUS if step is None else self._count_hits(step, fits, can_charge) for step in plan.steps
        ]
        self._counters.decisions += 1
        for status in statuses:
            if status.is_over_limit and not status.is_allowed_by_other_quota:
                self._counters.refused += 1
                return RatelimitVerdict(False, statuses)
        return RatelimitVerdict(True, statuses)

    def _compute_window(self, unit: TimeUnit) -> tuple[int, int]:
        """Computes and caches the current window of a time unit and the seconds until it ends."""
        length_s = unit.length_s
        window = self._windows[unit] = get_window_id(length_s, self._now_s * 1000), length_s - self._now_s % length_s
        return window

    def _is_within_limits(self, steps: Sequence[_ResolvedDescriptor]) -> bool:
        """Returns whether all limits have enough hits remaining for the request. If there are several quotas, one of
        them suffices."""
        quotas: dict[QuotaKey, bool] = {}
        """Maps a quota to whether it is exhausted."""
        for step in steps:
            is_over_limit = not (step.is_refund or step.limit.is_shadow) and self._check_limit(step)[0]
            if step.quota is not None:
                quotas[step.quota] = quotas.get(step.quota, False) or is_over_limit
            elif is_over_limit:
                return False
        return not quotas or not all(quotas.values())

    def _check_limit(self, step: _ResolvedDescriptor) -> tuple[bool, int]:
        """Returns whether the hits of one descriptor would exceed its limit, and the current count."""
        unit = step.limit.unit
        window, _ = self._windows.get(unit) or self._compute_window(unit)
        used = self.limits.decide(window, step.digest, _UINT32_MAX, 0)[1]
        return used + step.earlier_hits + step.hits > step.limit.requests, used

    def _count_hits(self, step: _ResolvedDescriptor, fits: bool, can_charge: bool) -> DescriptorStatus:
        """Counts the hits of one descriptor and returns its status.

        If `fits` is False, another limit rejects the request, so this one only reports its remaining hits. If
        `can_charge` is set, a step with `is_charged` is counted anyway."""
        limit = step.limit
        counters = step.counters
        hits = step.hits
        if limit.is_unlimited:
            counters.record_allowed(hits, 0)
            return _UNLIMITED_STATUS
        window, reset_after_s = self._windows.get(limit.unit) or self._compute_window(limit.unit)
        is_over_limit = False
        if step.is_refund:
            refunded, used = self.limits.credit(window, step.digest, hits)
            counters.given_back += refunded
        elif fits or (can_charge and step.is_charged):
            is_within, used = self.limits.decide(window, step.digest, limit.requests, hits, step.is_charged)
            if is_within:
                counters.record_allowed(hits, used - step.near_threshold)
                return DescriptorStatus(False, limit, step.encoded_limit, limit.requests - used, reset_after_s)
            is_over_limit = True
            if step.is_charged and (hits_within_limit := hits - (used - limit.requests)) > 0:
                counters.record_allowed(hits_within_limit, limit.requests - step.near_threshold)
                hits -= hits_within_limit
        else:
            is_over_limit, used = self._check_limit(step)
            counters.total_hits += hits * (not is_over_limit)
        if not is_over_limit:
            return DescriptorStatus(False, limit, step.encoded_limit, max(0, limit.requests - used), reset_after_s)
        counters.record_over_limit(hits, is_shadow=limit.is_shadow)
        is_allowed_by_other_quota = fits and step.quota is not None
        if not (limit.is_shadow or is_allowed_by_other_quota):
            self.limits.refused(window, step.digest, step.rule, step.key, limit.requests, hits)
        # Report 0 remaining even if fewer hits would fit, because Envoy shows its client the limit with the fewest
        # remaining.
        return DescriptorStatus(
            not limit.is_shadow, limit, step.encoded_limit, 0, reset_after_s, limit.is_shadow, is_allowed_by_other_quota
        )

    # --- request plans

    def _resolve_request(self, request: bytes, secret_keys: SecretKeys) -> _ResolvedRequest:
        try:
            proto_request = pb.RateLimitRequest.FromString(request)
        except DecodeError:
            raise InvalidArgument("request", "is not a valid RateLimitRequest") from None
        if not proto_request.domain:
            raise InvalidArgument("domain", "must not be empty")
        if not proto_request.descriptors:
            raise InvalidArgument("descriptors", "must not be empty")
        self._log_unknown_domain(proto_request.domain)
        matches = [
            (request_descriptor, self._match_descriptor(proto_request.domain, request_descriptor, secret_keys))
            for request_descriptor in proto_request.descriptors
        ]
        replaced = {name for _, match in matches if match is not None for name in match.limit.replaces}
        matches = [
            (request_descriptor, None if match is None or match.limit.name in replaced else match)
            for request_descriptor, match in matches
        ]
        quotas = [
            _get_quota_key(request_descriptor) if match is not None and match.limit.is_quota else None
            for request_descriptor, match in matches
        ]
        has_several_quotas = len({quota for quota in quotas if quota is not None}) > 1
        hits: Counter[tuple[bytes, TimeUnit]] = Counter()
        steps = tuple(
            None
            if match is None
            else self._resolve_descriptor(
                proto_request, descriptor, match, quota if has_several_quotas else None, hits, secret_keys
            )
            for (descriptor, match), quota in zip(matches, quotas, strict=True)
        )
        return _ResolvedRequest(
            steps, tuple(step for step in steps if step is not None and not step.limit.is_unlimited)
        )

    def _log_unknown_domain(self, domain: bytes) -> None:
        """Logs a warning the first time an unknown domain is requested. All of its requests are allowed, and the usual
        cause is a misspelled name."""
        if (
            domain in self._rules.domains
            or domain in self._unknown_domains
            or len(self._unknown_domains) >= constants.UNKNOWN_DOMAINS_MAX
        ):
            return
        self._unknown_domains.add(domain)
        known_domains = ", ".join(sorted(map(decode_for_display, self._rules.domains)))
        log.warning(
            "allowing all requests for unknown domain %r; the limit files define %s",
            decode_for_display(domain),
            known_domains,
        )

    def _match_descriptor(self, domain: bytes, descriptor: pb.Descriptor, secret_keys: SecretKeys) -> RuleMatch | None:
        entries = [(entry.key, entry.value) for entry in descriptor.entries]
        if not descriptor.HasField("limit"):
            return self._rules.find_match(domain, entries, secret_keys)
        if domain not in self._rules.domains:
            return None
        override = descriptor.limit
        try:
            limit = LimitDefinition(override.requests_per_unit, TimeUnit(override.unit))
        except ValueError:
            raise InvalidArgument("limit.unit", f"{override.unit} is not a known time unit") from None
        return RuleMatch(limit, decode_for_display(b".".join(key for key, _ in entries)), tuple(entries))

    def _resolve_descriptor(
        self,
        proto_request: pb.RateLimitRequest,
        descriptor: pb.Descriptor,
        match: RuleMatch,
        quota: QuotaKey | None,
        hits_by_counter: Counter[tuple[bytes, TimeUnit]],
        secret_keys: SecretKeys,
    ) -> _ResolvedDescriptor:
        """Resolves one descriptor to its limit and counter. `hits_by_counter` holds the hits of the request's earlier
        descriptors, and this descriptor's hits are added to it."""
        limit = replace(match.limit, is_shadow=True) if self._is_shadow else match.limit
        is_charged = descriptor.HasField("hits_addend")
        hits = descriptor.hits_addend.value if is_charged else max(1, proto_request.hits_addend)
        rule = f"{decode_for_display(proto_request.domain)}.{match.rule}"
        counters = self._counters.get_rule_counters(decode_for_display(proto_request.domain), match.rule)
        digest = compute_descriptor_digest(proto_request.domain, match.counter_key)
        key = decode_for_display(format_descriptor(redact_entries(match.counter_key, digest, secret_keys)))
        counter_key, is_refund = (digest, limit.unit), descriptor.is_negative_hits
        earlier_hits = hits_by_counter[counter_key]
        if not is_refund:
            hits_by_counter[counter_key] += hits
        near_threshold = limit.requests * constants.NEAR_LIMIT_PERCENT // 100
        encoded_limit = encode_current_limit(limit)
        return _ResolvedDescriptor(
            limit,
            digest,
            hits,
            is_charged,
            is_refund,
            rule,
            key,
            counters,
            near_threshold,
            encoded_limit,
            earlier_hits,
            quota,
        )


def _get_quota_key(descriptor: pb.Descriptor) -> QuotaKey:
    entries = tuple((entry.key, entry.value) for entry in descriptor.entries)
    return tuple(entry for entry in entries if entry[0] in _QUOTA_KEYS and entry[1]) or entries
