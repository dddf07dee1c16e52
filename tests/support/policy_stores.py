"""A policy store that rotates its token in the middle of a request."""

from rocinante.net.tokens import TokenSet
from rocinante.server.auth.policy import AccessPolicy
from rocinante.server.auth.policy_store import PolicyStore

OLD_TOKEN, NEW_TOKEN = "old-" + "a1" * 16, "new-" + "b2" * 16


class RotatingPolicyStore(PolicyStore):
    """Accepts `OLD_TOKEN` on the first lookup and `NEW_TOKEN` afterward.

    A request is therefore authenticated, but its token is revoked before the request is registered as a stream that can
    be terminated."""

    def __init__(self) -> None:
        self.lookups = 0
        super().__init__()
        self.lookups = 0

    @property
    def policy(self) -> AccessPolicy:
        self.lookups += 1
        return AccessPolicy(TokenSet(accepted=(OLD_TOKEN if self.lookups == 1 else NEW_TOKEN,), anonymous=False))
