"""Tests when a node reports that it is open."""

from rocinante.net.tokens import TokenSet
from rocinante.server.auth.policy_store import PolicyStore

TOKEN = "node-0123456789abcdef"


def test_node_is_open_only_if_exposed_and_without_required_token() -> None:
    store = PolicyStore()
    assert not store.has_open_access
    store.is_exposed = True
    assert store.has_open_access
    store.tokens = TokenSet(TOKEN, (TOKEN,), anonymous=True)
    assert store.has_open_access
    store.tokens = TokenSet(TOKEN, (TOKEN,), anonymous=False)
    assert not store.has_open_access
