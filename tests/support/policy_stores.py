"""A policy store that rotates its token in the middle of a request."""

from __future__ import annotations

from rocinante.net.tokens import Tokens
from rocinante.server.auth.policy import Policy
from rocinante.server.auth.policy_store import AccessKeyring

OLD, NEW = "old-" + "a1" * 16, "new-" + "b2" * 16


class ChangesInBetween(AccessKeyring):
    """Accepts `OLD_TOKEN` on the first lookup and `NEW_TOKEN` afterward.

    A request is therefore authenticated, but its token is revoked before the request is registered as a stream that can
    be terminated."""

    def __init__(self) -> None:
        self.asked = 0
        super().__init__()

    @property
    def policy(self) -> Policy:
        self.asked += 1
        return Policy(Tokens(accepted=(OLD if self.asked == 1 else NEW,), anonymous=False))

    @policy.setter
    def policy(self, _policy: Policy) -> None:
        """Ignores the policy that the base class assigns."""
