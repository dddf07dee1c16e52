"""The fast path for the claims, renewals and releases of a caller that is limited to services.

One regular expression accepts a whole request if it has only sessions of those services. Any other request is left
to the general check in `flow_access.py`, which decodes each record."""

import re
from collections.abc import Callable
from functools import lru_cache
from typing import NamedTuple

from rocinante.flows.batch import MAGIC, VERSION, BatchKind, Buffer
from rocinante.flows.layout import HEADER_BYTES, KEY_V6_BYTES, WIDE_BYTES
from rocinante.flows.session import build_session_key_pattern
from rocinante.server.auth import constants


class SessionMatcher(NamedTuple):
    """Each function returns a true value if its valid argument has only sessions of the services."""

    key: Callable[[bytes], object]
    batch: Callable[[Buffer], object]
    encoded_keys: Callable[[bytes], object]
    """Takes the result of `encode_keys`."""


@lru_cache(maxsize=2 * constants.CALLERS_MAX)
def build_session_matcher(services: frozenset[str] | None) -> SessionMatcher:
    """`services` are stored names, or None for all services."""
    key = build_session_key_pattern(services)
    header = MAGIC + bytes((VERSION, BatchKind.V6))
    patterns = (
        key,
        b"%b.{%d}(?:%b.{%d})++" % (re.escape(header), HEADER_BYTES - len(header), key, WIDE_BYTES),
        b".{4}(?:%b%b)++" % (re.escape(bytes((KEY_V6_BYTES,))), key),
    )
    return SessionMatcher(*(re.compile(pattern, re.DOTALL).fullmatch for pattern in patterns))
