"""Browser sessions, which replace the access token with a signed cookie.

The cookie contains the token's hash, the login time and a signature over both. The browser has the token's permissions
and loses them when the token does. Nodes sign with keys derived from their own tokens, which they share, so a cookie is
valid on every node, behind a load balancer and after a restart. Operators may choose those tokens themselves, and the
signature of a stolen cookie would allow guessing them, so each key is derived with scrypt, once per token."""

from __future__ import annotations

import base64
import binascii
import hmac
import secrets
import struct
import time
from hashlib import scrypt
from typing import Final, NamedTuple

from rocinante.server.auth import bounds
from rocinante.server.auth.policy import Policy
from rocinante.server.auth.principal import Holder

_SALT: Final = b"rocinante browser session"
_PAYLOAD: Final = struct.Struct(">Q8s32s")
_SIGNATURE_BYTES: Final = 32


class Session(NamedTuple):
    holder: Holder
    is_aging: bool
    """Whether the browser should be sent a new cookie."""


class Sessions:
    """Issues and verifies the browser session cookies of one node. Thread-safe."""

    def __init__(self) -> None:
        self._own_key = secrets.token_bytes(_SIGNATURE_BYTES)
        """The random signing key that is used if the nodes have no tokens."""
        self._keys: dict[str, bytes] = {}
        self._ended: dict[bytes, float] = {}
        """Maps the IDs of logged-out sessions to the time when their cookies expire."""

    def begin(self, policy: Policy, token_hash: str) -> str:
        """Starts a session for the token with the given hash and returns its cookie."""
        return self._signed(policy, secrets.token_bytes(8), bytes.fromhex(token_hash))

    def renewed(self, policy: Policy, cookie: str) -> str:
        """Returns a fresh cookie for a session that `find_session` has validated."""
        _, name, token_hash = _PAYLOAD.unpack_from(_decoded(cookie))
        return self._signed(policy, name, token_hash)

    def find(self, policy: Policy, cookie: str) -> Session | None:
        """Returns the session of a cookie, or None if the cookie is invalid, expired or logged out."""
        raw = _decoded(cookie)
        if len(raw) != _PAYLOAD.size + _SIGNATURE_BYTES:
            return None
        payload, signature = raw[: _PAYLOAD.size], raw[_PAYLOAD.size :]
        if not any(hmac.compare_digest(signature, _sign(key, payload)) for key in self._keys_of(policy)):
            return None
        began_s, name, token_hash = _PAYLOAD.unpack(payload)
        age_s = time.time() - began_s
        if age_s > bounds.SESSION_S or name in self._ended:
            return None
        holder = policy.holder_of_hash(token_hash.hex())
        return None if holder is None else Session(holder, age_s > bounds.SESSION_RENEWED_AFTER_S)

    def end(self, policy: Policy, cookie: str) -> None:
        """Revokes a session on this node, which also invalidates any copies of its cookie."""
        if self.find(policy, cookie) is None:
            return
        now_s = time.time()
        self._ended = {name: until_s for name, until_s in self._ended.items() if until_s > now_s}
        if len(self._ended) < bounds.SESSIONS_ENDED_MAX:
            self._ended[_PAYLOAD.unpack_from(_decoded(cookie))[1]] = now_s + bounds.SESSION_S

    def _signed(self, policy: Policy, name: bytes, token_hash: bytes) -> str:
        payload = _PAYLOAD.pack(int(time.time()), name, token_hash)
        return base64.urlsafe_b64encode(payload + _sign(self._keys_of(policy)[0], payload)).decode().rstrip("=")

    def _keys_of(self, policy: Policy) -> list[bytes]:
        """Returns the keys for cookie signatures. The first one signs, and all are accepted for verification."""
        tokens = policy.tokens.accepted
        if not tokens:
            return [self._own_key]
        for token in tokens:
            if token not in self._keys:
                self._keys[token] = scrypt(token.encode(), salt=_SALT, n=2**14, r=8, p=1, dklen=_SIGNATURE_BYTES)
        return [self._keys[token] for token in tokens]


def _sign(key: bytes, payload: bytes) -> bytes:
    return hmac.digest(key, payload, "sha256")


def _decoded(cookie: str) -> bytes:
    """Decodes a cookie from base64. Returns empty bytes if it is not valid base64."""
    try:
        return base64.b64decode(cookie + "=" * (-len(cookie) % 4), altchars=b"-_", validate=True)
    except (binascii.Error, ValueError):
        return b""
