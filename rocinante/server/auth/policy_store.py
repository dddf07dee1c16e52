"""Holds the access policy that a node applies now. Any thread may read it: it is replaced as a whole."""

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
    """The part of the cluster's state that has etcd's users and roles."""

    @property
    def accounts(self) -> Accounts: ...


class AccessKeyring(Keyring):
    """A keyring with the node's own tokens, the callers of the access file, and etcd's users."""

    def __init__(self, tokens: Tokens | None = None, listed: Sequence[Listed] = ()) -> None:
        self._listed = listed
        self._state: HasAccounts | None = None
        super().__init__(tokens)
        self.audit = Audit()
        self.denied = 0
        """Requests of known callers that lacked the right, by gRPC and REST."""

    @property
    def tokens(self) -> Tokens:
        return self._tokens

    @tokens.setter
    def tokens(self, tokens: Tokens) -> None:
        self.adopt(tokens, self._listed)

    def adopt(self, tokens: Tokens, listed: Sequence[Listed]) -> None:
        """Applies these tokens and callers from now on."""
        self._tokens, self._listed = tokens, listed
        self._policy = Policy(tokens, listed)

    def follow(self, state: HasAccounts) -> None:
        """Lets in etcd's users, too, as this state has them."""
        self._state = state

    @property
    def policy(self) -> Policy:
        """The policy for requests that come now."""
        policy, state = self._policy, self._state
        if state is None or state.accounts is policy.accounts:
            return policy
        made = policy.following(state.accounts)
        if self._policy is policy:  # otherwise new files were adopted meanwhile
            self._policy = made
        return made

    def admit(self, need: Need, holder: Holder) -> Holder:
        """Returns the caller if it meets the need. Raises Unauthenticated, PermissionDenied."""
        if need not in holder.met:
            self.count(error := holder.lacks(need.text))
            raise error
        return holder

    def count(self, refusal: Exception) -> None:
        if isinstance(refusal, Unauthenticated | InvalidArgument):  # etcd's code for a request without a name
            self.refused += 1
        else:
            self.denied += 1
