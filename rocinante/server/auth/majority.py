"""Limits a node's access files to what a majority of the voters grants too.

Every node has its own files, so one that has missed a revocation would still accept the token, and write for the whole
cluster. A permission is therefore *outvoted* if a connected voter denies it, and the voters that are known to grant it
are not a majority. The files remain the only source: no node gains a permission from another one.

A node that is cut off has no connected voter, and keeps serving stale reads by its own files. A write needs a connected
majority, whose reports arrive before its messages."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from hashlib import blake2b
from math import inf
from typing import Final, NamedTuple

from rocinante.net.certificates import format_utc_time
from rocinante.net.tokens import ANONYMOUS, TokenSet
from rocinante.server.auth.permissions import GrantedPermission, PermissionKind
from rocinante.server.auth.policy import AccessFileEntry, hash_token

_ALL_PERMISSIONS: Final = (GrantedPermission(PermissionKind.ADMIN),)


class AccessGrant(NamedTuple):
    """What one credential may do."""

    caller: str
    """Its name in the access file, or "" if it comes from the secret or the token file."""
    permissions: tuple[GrantedPermission, ...]
    expires_s: float = inf


type Grants = Mapping[bytes, AccessGrant]
"""The grants of one node, by the digest of their credential."""


class VoterGrants(NamedTuple):
    """What is known about the grants of the other voters."""

    connected: Sequence[Grants] = ()
    disconnected: Sequence[Grants] = ()
    """The last reports, which can still grant. They deny nothing, or a voter with a new token could never return."""
    implied_votes: int = 1
    """This node if it votes, and the voters whose release sends no reports."""
    voter_count: int = 1


def _identify(kind: str, name: str) -> bytes:
    return blake2b(f"{kind} {name}".encode(), digest_size=16).digest()


_ANONYMOUS_ID: Final = _identify(ANONYMOUS, "")


def _identify_token(token: str) -> bytes:
    return _identify("token", hash_token(token)) if token else _ANONYMOUS_ID


def _split_by_credential(callers: Sequence[AccessFileEntry]) -> Iterator[tuple[bytes, AccessFileEntry]]:
    for entry in callers:
        if entry.name == ANONYMOUS:
            yield _ANONYMOUS_ID, entry
        for token_hash in entry.hashes:
            yield _identify("token", token_hash), replace(entry, hashes=(token_hash,), certificates=())
        for name in entry.certificates:
            yield _identify("certificate", name), replace(entry, hashes=(), certificates=(name,))


def list_grants(tokens: TokenSet, callers: Sequence[AccessFileEntry]) -> Grants:
    """Returns what a node's files grant."""
    grants = {
        credential: AccessGrant(entry.name, entry.permissions, entry.expires_s or inf)
        for credential, entry in _split_by_credential(callers)
    }
    unrestricted = [*tokens.accepted, *[""] * tokens.anonymous]
    return grants | dict.fromkeys(map(_identify_token, unrestricted), AccessGrant("", _ALL_PERMISSIONS))


def find_outvoted(own: Grants, presented_token: str, voters: VoterGrants) -> Grants:
    """Returns what remains of each grant that is outvoted, wholly or in part.

    The token that this node presents is exempt. The nodes need it to learn each other's reports, and if the majority
    has revoked it, this node cannot write anyway."""
    exempt = _identify_token(presented_token)
    disputed = {credential for other in voters.connected for credential, _ in own.items() - other.items()} - {exempt}
    limited = {credential: _limit_grant(credential, own[credential], voters) for credential in disputed}
    return {credential: grant for credential, grant in limited.items() if grant != own[credential]}


def _limit_grant(credential: bytes, own: AccessGrant, voters: VoterGrants) -> AccessGrant:
    def look_up(grants: Grants) -> AccessGrant:
        # A node treats an unknown credential like none.
        return grants.get(credential) or grants.get(_ANONYMOUS_ID) or AccessGrant("", (), 0.0)

    connected = list(map(look_up, voters.connected))
    known = [*connected, *map(look_up, voters.disconnected)]

    def is_upheld(is_granted: Callable[[AccessGrant], bool]) -> bool:
        has_majority = 2 * (voters.implied_votes + sum(map(is_granted, known))) > voters.voter_count
        return has_majority or all(map(is_granted, connected))

    def is_permitted(permission: GrantedPermission) -> bool:
        return _covers(own, permission) and is_upheld(lambda grant: _covers(grant, permission))

    def is_valid_until(time_s: float) -> bool:
        return time_s <= own.expires_s and is_upheld(lambda grant: grant.expires_s >= time_s)

    permissions = own.permissions
    if not all(map(is_permitted, permissions)):
        # While a permission is widened one node at a time, the others' narrower one still applies.
        candidates = dict.fromkeys(permission for grant in (own, *known) for permission in grant.permissions)
        permissions = tuple(filter(is_permitted, candidates))
    expires_s = max(filter(is_valid_until, [grant.expires_s for grant in (own, *known)]), default=0.0)
    return AccessGrant(own.caller, permissions, expires_s)


def _covers(grant: AccessGrant, permission: GrantedPermission) -> bool:
    return any(granted.covers(permission) for granted in grant.permissions)


def apply_limits(
    tokens: TokenSet, callers: Sequence[AccessFileEntry], limited: Grants
) -> tuple[TokenSet, Sequence[AccessFileEntry]]:
    """Returns the contents of a node's files as if they had the result of `find_outvoted`."""
    if not limited:
        return tokens, callers
    entries = dict(_split_by_credential(callers))
    for number, token in enumerate(tokens.accepted, 1):
        if (credential := _identify_token(token)) in limited:
            entries[credential] = AccessFileEntry(f"token {number}", (hash_token(token),))
    for credential, grant in limited.items():
        entry = entries.pop(credential, AccessFileEntry(ANONYMOUS))
        if grant.expires_s and grant.expires_s != (entry.expires_s or inf):
            entry = replace(entry, expires_s=grant.expires_s, expires=format_utc_time(grant.expires_s))
        if grant.permissions:
            entries[credential] = replace(entry, permissions=grant.permissions)
    accepted = tuple(token for token in tokens.accepted if _identify_token(token) not in limited)
    is_anonymous = tokens.anonymous and _ANONYMOUS_ID not in limited
    return TokenSet(tokens.presented, accepted, is_anonymous), tuple(entries.values())
