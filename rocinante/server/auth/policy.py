"""Finds the caller of a request by its token, or by the names in its certificate.

The access file has hashes of tokens. The machine makes these tokens of 256 random bits, so nobody can guess one. A slow
hash with a salt (scrypt) protects passwords that people choose; here it would only cost tens of milliseconds. A fast
hash is as safe, and a key of our own makes it differ from the hashes of other programs.

A decision costs a look-up in a dictionary, because the callers of known tokens are remembered. The time that it takes
does not tell how close a wrong token is to a right one: the dictionary finds a token by a hash under a random key of
the process.
"""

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
from rocinante.pb.etcd.auth_pb2 import Permission
from rocinante.server.auth.permissions import Kind, Right
from rocinante.server.auth.principal import ANYBODY, Holder, KeyRanges, OfUser

if TYPE_CHECKING:
    from rocinante.state.auth_store import Accounts


_HASH_KEY: Final = b"rocinante access token"
_HASH_BYTES: Final = 32
_TOKEN_BYTES: Final = 32
BY_TOKEN: Final = "token"
BY_CERTIFICATE: Final = "certificate"
NO_TOKEN: Final = f"{REFUSAL}: none was presented"
UNKNOWN_TOKEN: Final = f"{REFUSAL}: the one that was presented is unknown"
ROOT: Final = "root"
"""The role that may do everything."""
WITHOUT_NAME: Final = (
    Right(Kind.PEER),
    Right(Kind.LINK),
    Right(Kind.FLOWS, write=True),
    Right(Kind.STICKS, write=True),
    Right(Kind.METRICS),
)
"""The rights of callers without credentials where they had all rights before authentication was enabled: all but keys
and administration."""


def hash_of(token: str) -> str:
    """The hash of a token, as the access file has it: 64 hex digits."""
    return blake2b(token.encode(errors="surrogateescape"), digest_size=_HASH_BYTES, key=_HASH_KEY).hexdigest()


def make_token() -> str:
    """Makes a token that nobody can guess. Secret scanners recognise it in published files by its prefix."""
    return f"roc_{secrets.token_urlsafe(_TOKEN_BYTES)}"


@dataclass(frozen=True, slots=True)
class Listed:
    """One caller of the access file."""

    name: str
    """`anonymous` stands for callers without a known token or certificate."""
    hashes: tuple[str, ...] = ()
    certificates: tuple[str, ...] = ()
    rights: tuple[Right, ...] = ()
    expires_s: float = 0.0
    expires: str = field(default="", compare=False)
    """The text in the file."""


class Policy:
    """The access rules of a node. A policy never changes, but is replaced by another one, so any thread may use it."""

    def __init__(self, tokens: Tokens | None = None, listed: Sequence[Listed] = ()) -> None:
        """Each of `tokens` gives all rights. Callers without credentials have the rights that `listed` gives to
        `anonymous`, and all rights if `tokens` lets them in."""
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
        """The rights of callers without credentials, by the access file."""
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
                refusal=f"the access of {each.name} has {protocol_texts.ACCESS_EXPIRED}: it was until {each.expires}",
            )
        self._by_hash |= {hash_of(token): holder for token, holder in self._own.items()}
        self._follow(None)

    def _follow(self, accounts: Accounts | None) -> None:
        self.accounts = accounts
        """etcd's users and roles; None: not known yet."""
        asks_names = accounts is not None and accounts.enabled
        self._known = dict(self._own)
        """Callers by their token: those of the token file, and others that have called already."""
        rights = self._nameless
        if self.tokens.anonymous:
            rights += WITHOUT_NAME if asks_names else (Right(Kind.ADMIN),)
        self.users = Users(accounts, rights) if accounts is not None and asks_names else None
        """None: etcd's users are switched off."""
        self.is_open = self.tokens.anonymous and not self._listed and not asks_names
        """Every caller may do everything, and none is looked up."""
        anonymous = Holder(ANONYMOUS, "nothing", rights, refusal=NO_TOKEN)
        self._anonymous = ANYBODY if self.is_open and not self.tokens.accepted else anonymous
        self._stranger = replace(anonymous, refusal=UNKNOWN_TOKEN)

    def following(self, accounts: Accounts) -> Policy:
        """This policy with etcd's users as they are now."""
        made = copy.copy(self)
        made._follow(accounts)
        return made

    def holder(self, token: str, names: Iterable[str] = ()) -> Holder:
        """The caller with this token ("": none) and a certificate of these names. A known token decides; otherwise the
        certificate does."""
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
        """Whether a caller has lost a right that it has by `before`."""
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
        """The callers by their credentials."""
        by_name = {f"certificate {name}": holder for name, holder in self._by_name.items()}
        return {**self._by_hash, **by_name, ANONYMOUS: self._anonymous}

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Policy) and (self.tokens, self._listed) == (other.tokens, other._listed)

    def __hash__(self) -> int:
        return hash((self.tokens, self._listed))

    @property
    def described(self) -> str:
        """The number of tokens and callers, for people; never the tokens."""
        return self.tokens.described + (f"; {len(self._listed)} callers with rights" if self._listed else "")


class Users:
    """etcd's users as callers, with the rights that their roles give, once authentication is enabled. Users are state
    of the cluster (`state/auth_store.py`), as the callers of the access file are state of a host. An object has the users
    of one revision. A user's rights are worked out with the first call."""

    def __init__(self, accounts: Accounts, others_may: Iterable[Right]) -> None:
        """`others_may`: the rights of every caller, also of those without a name."""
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
    read = KeyRanges(grant[:2] for grant in grants if grant.kind != Permission.WRITE)
    write = KeyRanges(grant[:2] for grant in grants if grant.kind != Permission.READ)
    rights = (Right(Kind.ADMIN),) if ROOT in roles else others_may
    return Holder(name, how, rights, user=OfUser(accounts.revision, roles, read, write))
