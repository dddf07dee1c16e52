"""Holds a node's current access policy. The policy is replaced atomically, so any thread may read it."""

import threading
from collections.abc import Callable, Sequence
from typing import Protocol

from rocinante.errors import InvalidArgument, Unauthenticated
from rocinante.net.tokens import TokenSet, TokenStore
from rocinante.server.auth.audit import AuditLog
from rocinante.server.auth.majority import Grants, VoterGrants, apply_limits, find_outvoted, list_grants
from rocinante.server.auth.permissions import RequiredPermission
from rocinante.server.auth.policy import AccessFileEntry, AccessPolicy
from rocinante.server.auth.principal import Principal
lazy from rocinante.state.auth_store import AuthStore


class AuthStoreProvider(Protocol):
    """The part of the cluster state that holds the etcd users and roles."""

    @property
    def auth_store(self) -> AuthStore: ...


class PolicyStore(TokenStore):
    """Holds the current access policy, built from the node's own tokens, the access file and the etcd users."""

    def __init__(self, tokens: TokenSet | None = None, callers: Sequence[AccessFileEntry] = ()) -> None:
        self._callers = callers
        self._state: AuthStoreProvider | None = None
        self._lock = threading.Lock()
        self._voters = VoterGrants()
        self._outvoted: Grants = {}
        self._policy = AccessPolicy()
        self.on_revoked: Callable[[], None] = lambda: None
        """Called when a caller has lost a permission, on the thread that has changed the policy."""
        super().__init__(tokens)
        self.audit = AuditLog()
        self.denied = 0
        """Number of gRPC and REST requests from authenticated callers that lacked the required permission."""
        self.is_exposed = False
        """Whether the node listens on an address that other hosts can reach."""

    @property
    def has_open_access(self) -> bool:
        """Whether other hosts need no token. Neither an access file nor etcd users restrict them enough then."""
        return self.is_exposed and self._tokens.anonymous

    @property
    def has_certificate_callers(self) -> bool:
        return any(caller.certificates for caller in self._callers)

    @property
    def summary(self) -> str:
        """Describes this node's files for a log. It never includes a token."""
        outvoted = f"; {len(self._outvoted)} not valid until a majority of the voters lists them" * bool(self._outvoted)
        return AccessPolicy(self._tokens, self._callers).summary + outvoted

    @property
    def tokens(self) -> TokenSet:
        return self._tokens

    @tokens.setter
    def tokens(self, tokens: TokenSet) -> None:
        self.replace_policy(tokens, self._callers)

    def replace_policy(self, tokens: TokenSet, callers: Sequence[AccessFileEntry]) -> None:
        """Replaces the access policy with one built from these tokens and access file entries."""
        grants = list_grants(tokens, callers)
        with self._lock:
            self._tokens, self._callers = tokens, callers
            self.grants = grants
            """What this node's files grant, including what is outvoted."""
            self._outvoted = find_outvoted(grants, tokens.presented, self._voters)
            self._rebuild_policy()

    def set_voter_grants(self, voters: VoterGrants) -> bool:
        """Limits the policy to what the other voters uphold (`majority.py`). Returns whether that revokes anything."""
        with self._lock:
            self._voters = voters
            outvoted = find_outvoted(self.grants, self._tokens.presented, voters)
            previous, self._outvoted = self._outvoted, outvoted
            return outvoted != previous and self._rebuild_policy()

    def _rebuild_policy(self) -> bool:
        previous = self.policy
        self._policy = AccessPolicy(*apply_limits(self._tokens, self._callers, self._outvoted))
        if is_revoked := self.policy.revokes_access_from(previous):
            self.on_revoked()
        return is_revoked

    def track_auth_store(self, state: AuthStoreProvider) -> None:
        """Makes the policy track the etcd users and roles in `state`."""
        self._state = state

    @property
    def policy(self) -> AccessPolicy:
        """The current policy, to be used for new requests."""
        policy, state = self._policy, self._state
        if state is None or state.auth_store is policy.auth_store:
            return policy
        updated = policy.with_auth_store(state.auth_store)
        if self._policy is policy:  # otherwise the access files were reloaded concurrently
            self._policy = updated
        return updated

    def authorize(self, required: RequiredPermission, principal: Principal) -> Principal:
        """Returns the principal if it has the required permission. Raises Unauthenticated or PermissionDenied
        otherwise."""
        if required not in principal.satisfied:
            self.count_rejection(error := principal.requirement_error(required))
            raise error
        return principal

    def count_rejection(self, error: Exception) -> None:
        # InvalidArgument is etcd's error for a request without a user name.
        if isinstance(error, Unauthenticated | InvalidArgument):
            self.rejected_count += 1
        else:
            self.denied += 1
