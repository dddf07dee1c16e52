"""Browser sessions, which replace the access token with a signed cookie.

The cookie contains the token's hash, the login time and a signature over both. The browser has the token's permissions
and loses them when the token does. Nodes sign with keys derived from their own tokens, which they share, so a cookie is
valid on every node, behind a load balancer and after a restart. Operators may choose those tokens themselves, and the
signature of a stolen cookie would allow guessing them, so each key is derived with scrypt, once per token.

A logout is stored as a status record, so that every node rejects the copies of the cookie, also after a restart."""

import base64
import binascii
import hmac
import secrets
import struct
import time
from collections.abc import Callable
from hashlib import scrypt
from typing import Final, NamedTuple

from rocinante.flows import FlowTuple
from rocinante.flows.session import LOGOUT_PORT, status_flow
from rocinante.server.auth import constants
from rocinante.server.auth.policy import AccessPolicy
from rocinante.server.auth.principal import Principal

_SALT: Final = b"rocinante browser session"
_PAYLOAD: Final = struct.Struct(">Q8s32s")
_SIGNATURE_BYTES: Final = 32


class BrowserSession(NamedTuple):
    principal: Principal
    needs_renewal: bool
    """Whether the browser should be sent a new cookie."""


class BrowserSessionManager:
    """Issues and verifies the browser session cookies of one node. Thread-safe.

    `is_stored` returns whether the cluster has a flow."""

    def __init__(self, is_stored: Callable[[FlowTuple], bool]) -> None:
        self._is_stored = is_stored
        self._fallback_key = secrets.token_bytes(_SIGNATURE_BYTES)
        """The random signing key that is used if the nodes have no tokens."""
        self._keys_by_token: dict[str, bytes] = {}
        self._revoked: dict[bytes, float] = {}
        """The time when the cookie expires, by the ID of each session that was logged out on this node."""

    def create_session(self, policy: AccessPolicy, token_hash: str) -> str:
        """Starts a session for the token with the given hash and returns its cookie."""
        return self._create_cookie(policy, secrets.token_bytes(8), bytes.fromhex(token_hash))

    def renew_cookie(self, policy: AccessPolicy, cookie: str) -> str:
        """Returns a fresh cookie for a session that `find_session` has validated."""
        _, session_id, token_hash = _PAYLOAD.unpack_from(_decode_cookie(cookie))
        return self._create_cookie(policy, session_id, token_hash)

    def find_session(self, policy: AccessPolicy, cookie: str) -> BrowserSession | None:
        """Returns the session of a cookie, or None if the cookie is invalid, expired or logged out."""
        raw = _decode_cookie(cookie)
        if len(raw) != _PAYLOAD.size + _SIGNATURE_BYTES:
            return None
        payload, signature = raw[: _PAYLOAD.size], raw[_PAYLOAD.size :]
        if not any(
            hmac.compare_digest(signature, _sign_cookie_payload(key, payload)) for key in self._signing_keys(policy)
        ):
            return None
        issued_at_s, session_id, token_hash = _PAYLOAD.unpack(payload)
        age_s = time.time() - issued_at_s
        if age_s > constants.SESSION_TIMEOUT_S or session_id in self._revoked:
            return None
        if self._is_stored(_logout_flow(session_id)):
            return None
        principal = policy.authenticate_token_hash(token_hash.hex())
        return None if principal is None else BrowserSession(principal, age_s > constants.SESSION_RENEW_AFTER_S)

    def revoke_session(self, policy: AccessPolicy, cookie: str) -> FlowTuple | None:
        """Revokes a valid session on this node, and returns the flow whose record revokes it on the others. Their
        number is limited, because a caller needs no permission to write them."""
        if self.find_session(policy, cookie) is None:
            return None
        now_s = time.time()
        self._revoked = {
            session_id: expires_at_s for session_id, expires_at_s in self._revoked.items() if expires_at_s > now_s
        }
        if len(self._revoked) >= constants.REVOKED_SESSIONS_MAX:
            return None
        session_id = _PAYLOAD.unpack_from(_decode_cookie(cookie))[1]
        self._revoked[session_id] = now_s + constants.SESSION_TIMEOUT_S
        return _logout_flow(session_id)

    def _create_cookie(self, policy: AccessPolicy, session_id: bytes, token_hash: bytes) -> str:
        payload = _PAYLOAD.pack(int(time.time()), session_id, token_hash)
        return (
            base64.urlsafe_b64encode(payload + _sign_cookie_payload(self._signing_keys(policy)[0], payload))
            .decode()
            .rstrip("=")
        )

    def _signing_keys(self, policy: AccessPolicy) -> list[bytes]:
        """Returns the keys for cookie signatures. The first one signs, and all are accepted for verification."""
        tokens = policy.tokens.accepted
        if not tokens:
            return [self._fallback_key]
        for token in tokens:
            if token not in self._keys_by_token:
                self._keys_by_token[token] = scrypt(
                    token.encode(), salt=_SALT, n=2**14, r=8, p=1, dklen=_SIGNATURE_BYTES
                )
        return [self._keys_by_token[token] for token in tokens]


def _logout_flow(session_id: bytes) -> FlowTuple:
    return status_flow("logout", LOGOUT_PORT, session_id.hex())


def _sign_cookie_payload(key: bytes, payload: bytes) -> bytes:
    return hmac.digest(key, payload, "sha256")


def _decode_cookie(cookie: str) -> bytes:
    """Decodes a cookie from base64. Returns empty bytes if it is not valid base64."""
    try:
        return base64.b64decode(cookie + "=" * (-len(cookie) % 4), altchars=b"-_", validate=True)
    except binascii.Error, ValueError:
        return b""
