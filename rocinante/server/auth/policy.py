"""The access policy, which maps a request's token or certificate names to a principal.

The access file stores token hashes. Tokens are generated from 256 random bits and cannot be guessed. A slow, salted
hash such as scrypt protects passwords that people choose; here it would only add tens of milliseconds. A fast hash is
equally safe, and a project-specific key makes it differ from the hashes of other applications.

Authentication costs one dictionary lookup, because the principals of known tokens are cached. Its timing does not
reveal how close an invalid token is to a valid one, because the dictionary hashes tokens with a random per-process
key."""

from __future__ import annotations

import copy
import secrets
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial
from hashlib import blake2b
from typing import TYPE_CHECKING, Final

from rocinante import protocol_texts
from rocinante.net.tokens import ANONYMOUS, REFUSAL, Tokens
from rocinante.pb.etcd import auth_pb2
from rocinante.server.auth.permissions import Kind, Right
from rocinante.server.auth.principal import ANYBODY, Holder, KeyRanges, OfUser

if TYPE_CHECKING:
    from rocinante.state.auth_store import Accounts


_HASH_KEY: Final = b"rocinante access token"
_HASH_BYTES: Final = 32
_TOKEN_BYTES: Final = 32
BY_TOKEN: Final = "token"
BY_CERTIFICATE: Final = "certificate"
NO_TOKEN: Final = f"{REFUSAL}: no token was presented"
UNKNOWN_TOKEN: Final = f"{REFUSAL}: the presented token is unknown"
ROOT: Final = "root"
"""The etcd role that has all permissions."""
WITHOUT_NAME: Final = (
    Right(Kind.PEER),
    Right(Kind.LINK),
    Right(Kind.FLOWS, write=True),
    Right(Kind.STICKS, write=True),
    Right(Kind.METRICS),
)
"""The permissions that anonymous callers keep once etcd authentication is enabled, if they had full access before:
everything except keys and administration."""


def hash_of(token: str) -> str:
    """Returns the hash of a token as stored in the access file: 64 hex digits."""
    return blake2b(token.encode(errors="surrogateescape"), digest_size=_HASH_BYTES, key=_HASH_KEY).hexdigest()


def make_token() -> str:
    """Generates a random access token. Its prefix lets secret scanners recognize it in published files."""
    return f"roc_{secrets.token_urlsafe(_TOKEN_BYTES)}"


@dataclass(frozen=True, slots=True)
class Listed:
    """One caller entry in the access file."""

    name: str
    """The caller's name. `anonymous` matches callers without a known token or certificate."""
    hashes: tuple[str, ...] = ()
    certificates: tuple[str, ...] = ()
    rights: tuple[Right, ...] = ()
    expires_s: float = 0.0
    expires: str = field(default="", compare=False)
    """The expiry time as written in the access file."""


class Policy:
    """The access rules of a node. A policy is immutable and is replaced on change, so it is thread-safe."""

    def __init__(self, tokens: Tokens | None = None, listed: Sequence[Listed] = ()) -> None:
        """Builds a policy. Each of `tokens` grants all permissions. Callers without credentials get the permissions of
        the `anonymous` entry in `callers`, or all permissions if `tokens` allows anonymous access."""
        tokens = tokens or Tokens()
        self._listed = tuple(listed)
        self.tokens = tokens
        everything = (Right(Kind.ADMIN),)
        self._own = {
            token: Holder(f"token {number}", BY_TOKEN, everything) for number, token in enumerate(tokens.accepted, 1)
        }
        self._by_hash: dict[str, Holder] = {}
        self._by_name: dict[str, Holder] = {}
        self._expired: dict[str, Holder] = {}
        self._nameless: tuple[Right, ...] = ()
        """The permissions that the access file grants to callers without credentials."""
        for each in self._listed:
            if each.name == ANONYMOUS:
                self._nameless += each.rights
                continue
            self._by_hash |= dict.fromkeys(each.hashes, Holder(each.name, BY_TOKEN, each.rights, each.expires_s))
            by_name = Holder(each.name, BY_CERTIFICATE, each.rights, each.expires_s)
            self._by_name |= dict.fromkeys(each.certificates, by_name)
            self._expired[each.name] = Holder(
                each.name,
                BY_TOKEN,
                refusal=f"access for {each.name} {protocol_texts.ACCESS_EXPIRED}: it was valid until {each.expires}",
            )
        self._by_hash |= {hash_of(token): holder for token, holder in self._own.items()}
        self._follow(None)

    def _follow(self, accounts: Accounts | None) -> None:
        self.accounts = accounts
        """The etcd users and roles, or None if they are not known yet."""
        asks_names = accounts is not None and accounts.enabled
        self._known = dict(self._own)
        """A cache of principals by token: those from the token file, and others that have already authenticated."""
        rights = self._nameless
        if self.tokens.anonymous:
            rights += WITHOUT_NAME if asks_names else (Right(Kind.ADMIN),)
        self.users = Users(accounts, rights) if accounts is not None and asks_names else None
        """The etcd users, or None if etcd authentication is disabled."""
        self.is_open = self.tokens.anonymous and not self._listed and not asks_names
        """Whether every caller has all permissions, so that no credentials are looked up."""
        anonymous = Holder(ANONYMOUS, "nothing", rights, refusal=NO_TOKEN)
        self._anonymous = ANYBODY if self.is_open and not self.tokens.accepted else anonymous
        self._stranger = replace(anonymous, auth_failure=UNKNOWN_TOKEN)

    def following(self, accounts: Accounts) -> Policy:
        """Returns a copy of this policy that uses the given etcd users and roles."""
        made = copy.copy(self)
        made._follow(accounts)
        return made

    def holder(self, token: str, names: Iterable[str] = ()) -> Holder:
        """Returns the principal for a token ("" for none) and the names in a client certificate. A known token takes
        precedence over the certificate."""
        found = self._known.get(token) or self._look_up(token, names)
        if found.expires_s and time.time() >= found.expires_s:
            return self._expired[found.name]
        return found

    def knows(self, token: str) -> bool:
        holder = self.holder(token)
        return holder.how == BY_TOKEN and not holder.refusal

    def _look_up(self, token: str, names: Iterable[str]) -> Holder:
        if token and (self._by_hash or self.users):
            found = self._of_hash(hash_of(token))
            if found is not None:
                self._known[token] = found
                return found
        for name in names:
            if name in self._by_name:
                return self._by_name[name]
        for name in names if self.users else ():
            if self.users and (user := self.users.by_name(name, BY_CERTIFICATE)):
                return user
        return self._stranger if token else self._anonymous

    def _of_hash(self, token_hash: str) -> Holder | None:
        found = self._by_hash.get(token_hash)
        return self.users.by_hash(token_hash, BY_TOKEN) if found is None and self.users else found

    def holder_of_hash(self, token_hash: str) -> Holder | None:
        found = self._of_hash(token_hash)
        return found if found is None or found.lasts_s(time.time()) else None

    def lets_in_fewer_than(self, before: Policy) -> bool:
        """Returns whether any caller has lost a permission that it had under the `previous` policy."""
        if self.is_open:
            return False
        now = self._by_key()
        return any(
            key not in now
            or not all(any(own.covers(right) for own in now[key].rights) for right in had.rights)
            or now[key].lasts_s(0.0) < had.lasts_s(0.0)
            for key, had in before._by_key().items()
            if had.rights
        )

    def _by_key(self) -> dict[str, Holder]:
        """Returns all principals, keyed by their credential."""
        by_name = {f"certificate {name}": holder for name, holder in self._by_name.items()}
        return {**self._by_hash, **by_name, ANONYMOUS: self._anonymous}

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Policy) and (self.tokens, self._listed) == (other.tokens, other._listed)

    def __hash__(self) -> int:
        return hash((self.tokens, self._listed))

    @property
    def described(self) -> str:
        """A human-readable summary with the number of tokens and callers. It never includes the tokens."""
        return self.tokens.described + (f"; {len(self._listed)} callers in the access file" if self._listed else "")


class Users:
    """Resolves etcd users to principals with the permissions of their roles, once etcd authentication is enabled.

    Users are cluster state (`state/auth_store.py`), whereas the callers in the access file are local to a host. An
    instance holds the users of one revision. A user's permissions are computed on first use."""

    def __init__(self, accounts: Accounts, others_may: Iterable[Right]) -> None:
        """Initializes the resolver. `base_permissions` are the permissions of every caller, including anonymous
        ones."""
        self._accounts = accounts
        self._by_hash = {user.secret.rpartition(":")[2]: name for name, user in accounts.users.items() if user.secret}
        rights = tuple(right for right in others_may if right.kind is not Kind.KEYS)
        self._holder = cache(partial(_holder, accounts, rights))

    def by_hash(self, token_hash: str, how: str) -> Holder | None:
        return self._holder(self._by_hash[token_hash], how) if token_hash in self._by_hash else None

    def by_name(self, name: str, how: str) -> Holder | None:
        return self._holder(name, how) if name in self._accounts.users else None


def _holder(accounts: Accounts, others_may: tuple[Right, ...], name: str, how: str) -> Holder:
    roles = accounts.users[name].roles
    grants = [grant for role in roles for grant in accounts.roles.get(role, ())]
    read = KeyRanges(grant[:2] for grant in grants if grant.kind != auth_pb2.Permission.WRITE)
    write = KeyRanges(grant[:2] for grant in grants if grant.kind != auth_pb2.Permission.READ)
    rights = (Right(Kind.ADMIN),) if ROOT in roles else others_may
    return Holder(name, how, rights, user=OfUser(accounts.revision, roles, read, write))
