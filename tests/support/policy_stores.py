"""Tokens that change in the worst moment."""

from __future__ import annotations

from rocinante.net.tokens import Tokens
from rocinante.server.auth.policy import Policy
from rocinante.server.auth.policy_store import AccessKeyring

OLD, NEW = "old-" + "a1" * 16, "new-" + "b2" * 16


class ChangesInBetween(AccessKeyring):
    """Accepts OLD when it is first asked, and NEW from then on: a request is let in, and its token is gone before it is
    a stream that can be ended."""

    def __init__(self) -> None:
        self.asked = 0
        super().__init__()

    @property
    def policy(self) -> Policy:
        self.asked += 1
        return Policy(Tokens(accepted=(OLD if self.asked == 1 else NEW,), anonymous=False))

    @policy.setter
    def policy(self, _policy: Policy) -> None:
        """(The base class's own.)"""
