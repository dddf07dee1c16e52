"""Holds a node's current access policy. The policy is replaced atomically, so any thread may read it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Protocol

from rocinante.errors import InvalidArgument, Unauthenticated
from rocinante.net.tokens import Keyring, Tokens
from rocinante.server.auth.audit import Audit
from rocinante.server.auth.permissions import Need
from rocinante.server.auth.policy import Listed, Policy
from rocinante.server.auth.principal import Holder

if TYPE_CHECKING:
    from rocinante.state.auth_store import Accounts


class HasAccounts(Protocol):
    """The part of the cluster state that holds the etcd users and roles."""

    @property
    def accounts(self) -> Accounts: ...


class AccessKeyring(Keyring):
    """Holds the current access policy, built from the node's own tokens, the access file and the etcd users."""

    def __init__(self, tokens: Tokens | None = None, listed: Sequence[Listed] = ()) -> None:
        self._listed = listed
        self._state: HasAccounts | None = None
        super().__init__(tokens)
        self.audit = Audit()
        self.denied = 0
        """Number of gRPC and REST requests from authenticated callers that lacked the required permission."""

    @property
    def tokens(self) -> Tokens:
        return self._tokens

    @tokens.setter
    def tokens(self, tokens: Tokens) -> None:
        self.adopt(tokens, self._listed)

    def adopt(self, tokens: Tokens, listed: Sequence[Listed]) -> None:
        """Replaces the policy with one built from these tokens and caller entries."""
        self._tokens, self._listed = tokens, listed
        self._policy = Policy(tokens, listed)

    def follow(self, state: HasAccounts) -> None:
        """Makes the policy track the etcd users and roles in `state`."""
        self._state = state

    @property
    def policy(self) -> Policy:
        """The current policy, to be used for new requests."""
        policy, state = self._policy, self._state
        if state is None or state.accounts is policy.accounts:
            return policy
        made = policy.following(state.accounts)
        if self._policy is policy:  # otherwise the access files were reloaded concurrently
            self._policy = made
        return made

    def admit(self, need: Need, holder: Holder) -> Holder:
        """Returns the principal if it has the required permission. Raises Unauthenticated or PermissionDenied
        otherwise."""
        if need not in holder.met:
            self.count(error := holder.lacks(need.text))
            raise error
        return holder

    def count(self, refusal: Exception) -> None:
        if isinstance(refusal, Unauthenticated | InvalidArgument):  # InvalidArgument is etcd's error for a request without a user name
            self.refused += 1
        else:
            self.denied += 1
