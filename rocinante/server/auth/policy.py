"""The access policy, which maps a request's token or certificate names to a principal.

The access file stores token hashes. Tokens are generated from 256 random bits and cannot be guessed. A slow, salted
hash such as scrypt protects passwords that people choose; here it would only add tens of milliseconds. A fast hash is
equally safe, and a project-specific key makes it differ from the hashes of other applications.

Authentication costs one dictionary lookup, because the principals of known tokens are cached. Its timing does not
reveal how close an invalid token is to a valid one, because the dictionary hashes tokens with a random per-process
key."""

import copy
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial
from hashlib import blake2b
from typing import Final

from rocinante import error_fragments
from rocinante.net.tokens import ANONYMOUS, INVALID_TOKEN_MESSAGE, TokenSet, strip_authorities
from rocinante.pb.etcd import auth_pb2
from rocinante.server.auth.permissions import GrantedPermission, PermissionKind
from rocinante.server.auth.principal import UNRESTRICTED_PRINCIPAL, EtcdUserPermissions, KeyRanges, Principal
lazy from rocinante.state.auth_store import AuthStore

_HASH_KEY: Final = b"rocinante access token"
_HASH_BYTES: Final = 32
BY_TOKEN: Final = "token"
BY_CERTIFICATE: Final = "certificate"
NO_TOKEN: Final = f"{INVALID_TOKEN_MESSAGE}: no token was presented"
UNKNOWN_TOKEN: Final = f"{INVALID_TOKEN_MESSAGE}: the presented token is unknown"
ROOT_ROLE: Final = "root"
"""The etcd role that has all permissions."""
ANONYMOUS_PERMISSIONS: Final = (
    GrantedPermission(PermissionKind.PEER),
    GrantedPermission(PermissionKind.LINK),
    GrantedPermission(PermissionKind.FLOWS, write=True),
    GrantedPermission(PermissionKind.STICKS, write=True),
    GrantedPermission(PermissionKind.FAILOVER),
    GrantedPermission(PermissionKind.METRICS),
)
"""The permissions that anonymous callers keep once etcd authentication is enabled, if they had full access before:
everything except keys and administration."""


def hash_token(token: str) -> str:
    """Returns the hash of a token as stored in the access file: 64 hex digits."""
    content = strip_authorities(token).encode(errors="surrogateescape")
    return blake2b(content, digest_size=_HASH_BYTES, key=_HASH_KEY).hexdigest()


@dataclass(frozen=True, slots=True)
class AccessFileEntry:
    """One entry of the access file: a caller's name, credentials and permissions."""

    name: str
    """The caller's name. `anonymous` matches callers without a known token or certificate."""
    hashes: tuple[str, ...] = ()
    certificates: tuple[str, ...] = ()
    permissions: tuple[GrantedPermission, ...] = ()
    expires_s: float = 0.0
    expires: str = field(default="", compare=False)
    """The expiry time as written in the access file."""


class AccessPolicy:
    """The access rules of a node. A policy is immutable and is replaced on change, so it is thread-safe."""

    def __init__(self, tokens: TokenSet | None = None, callers: Sequence[AccessFileEntry] = ()) -> None:
        """Builds a policy. Each of `tokens` grants all permissions. Callers without credentials get the permissions of
        the `anonymous` entry in `callers`, or all permissions if `tokens` allows anonymous access."""
        tokens = tokens or TokenSet()
        self._callers = tuple(callers)
        self.tokens = tokens
        all_permissions = (GrantedPermission(PermissionKind.ADMIN),)
        self._token_file_principals = {
            token: Principal(f"token {number}", BY_TOKEN, all_permissions)
            for number, token in enumerate(tokens.accepted, 1)
        }
        self._by_hash: dict[str, Principal] = {}
        self._cert_principal: dict[str, Principal] = {}
        self._expired: dict[str, Principal] = {}
        self._anonymous_permissions: tuple[GrantedPermission, ...] = ()
        """The permissions that the access file grants to callers without credentials."""
        for entry in self._callers:
            if entry.name == ANONYMOUS:
                self._anonymous_permissions += entry.permissions
                continue
            self._by_hash |= dict.fromkeys(
                entry.hashes, Principal(entry.name, BY_TOKEN, entry.permissions, entry.expires_s)
            )
            cert_principal = Principal(entry.name, BY_CERTIFICATE, entry.permissions, entry.expires_s)
            self._cert_principal |= dict.fromkeys(entry.certificates, cert_principal)
            self._expired[entry.name] = Principal(
                entry.name,
                BY_TOKEN,
                auth_failure=f"access for {entry.name} {error_fragments.ACCESS_EXPIRED}: "
                f"it was valid until {entry.expires}",
            )
        self._by_hash |= {hash_token(token): principal for token, principal in self._token_file_principals.items()}
        self._set_auth_store(None)

    def _set_auth_store(self, accounts: AuthStore | None) -> None:
        self.auth_store = accounts
        """The etcd users and roles, or None if they are not known yet."""
        is_etcd_auth_enabled = accounts is not None and accounts.enabled
        self._token_cache = dict(self._token_file_principals)
        """A cache of principals by token: those from the token file, and others that have already authenticated."""
        permissions = self._anonymous_permissions
        if self.tokens.anonymous:
            permissions += ANONYMOUS_PERMISSIONS if is_etcd_auth_enabled else (GrantedPermission(PermissionKind.ADMIN),)
        self.users = EtcdUserResolver(accounts, permissions) if accounts is not None and is_etcd_auth_enabled else None
        """The etcd users, or None if etcd authentication is disabled."""
        self.is_open = self.tokens.anonymous and not self._callers and not is_etcd_auth_enabled
        """Whether every caller has all permissions, so that no credentials are looked up."""
        anonymous = Principal(ANONYMOUS, "nothing", permissions, auth_failure=NO_TOKEN)
        self._anonymous = UNRESTRICTED_PRINCIPAL if self.is_open and not self.tokens.accepted else anonymous
        self._unknown_token_principal = replace(anonymous, auth_failure=UNKNOWN_TOKEN)

    def with_auth_store(self, accounts: AuthStore) -> AccessPolicy:
        """Returns a copy of this policy that uses the given etcd users and roles."""
        policy = copy.copy(self)
        policy._set_auth_store(accounts)
        return policy

    def authenticate(self, token: str, cert_names: Iterable[str] = ()) -> Principal:
        """Returns the principal for a token ("" for none) and the names in a client certificate. A known token takes
        precedence over the certificate."""
        principal = self._token_cache.get(token) or self._look_up_principal(token, cert_names)
        if principal.expires_s and time.time() >= principal.expires_s:
            return self._expired[principal.name]
        return principal

    def is_valid_token(self, token: str) -> bool:
        principal = self.authenticate(token)
        return principal.auth_method == BY_TOKEN and not principal.auth_failure

    def _look_up_principal(self, token: str, cert_names: Iterable[str]) -> Principal:
        if token and (self._by_hash or self.users):
            principal = self._look_up_token_hash(hash_token(token))
            if principal is not None:
                self._token_cache[strip_authorities(token)] = principal
                return principal
        for name in cert_names:
            if name in self._cert_principal:
                return self._cert_principal[name]
        for name in cert_names if self.users else ():
            if self.users and (user := self.users.find_by_name(name, BY_CERTIFICATE)):
                return user
        return self._unknown_token_principal if token else self._anonymous

    def _look_up_token_hash(self, token_hash: str) -> Principal | None:
        principal = self._by_hash.get(token_hash)
        return self.users.find_by_token_hash(token_hash, BY_TOKEN) if principal is None and self.users else principal

    def authenticate_token_hash(self, token_hash: str) -> Principal | None:
        principal = self._look_up_token_hash(token_hash)
        return principal if principal is None or principal.remaining_s(time.time()) else None

    def revokes_access_from(self, previous: AccessPolicy) -> bool:
        """Returns whether any caller has lost a permission that it had under the `previous` policy."""
        if self.is_open:
            return False
        current = self._principals_by_credential()
        return any(
            key not in current or not current[key].retains(previous_principal)
            for key, previous_principal in previous._principals_by_credential().items()
            if previous_principal.permissions
        )

    def _principals_by_credential(self) -> dict[str, Principal]:
        """Returns all principals, keyed by their credential."""
        by_name = {f"certificate {name}": principal for name, principal in self._cert_principal.items()}
        return {**self._by_hash, **by_name, ANONYMOUS: self._anonymous}

    def __eq__(self, other: object) -> bool:
        return isinstance(other, AccessPolicy) and (self.tokens, self._callers) == (other.tokens, other._callers)

    def __hash__(self) -> int:
        return hash((self.tokens, self._callers))

    @property
    def summary(self) -> str:
        """A human-readable summary with the number of tokens and callers. It never includes the tokens."""
        return self.tokens.summary + (f"; {len(self._callers)} callers in the access file" if self._callers else "")


class EtcdUserResolver:
    """Resolves etcd users to principals with the permissions of their roles, once etcd authentication is enabled.

    Users are cluster state (`state/auth_store.py`), whereas the callers in the access file are local to a host. An
    instance holds the users of one revision. A user's permissions are computed on first use."""

    def __init__(self, accounts: AuthStore, base_permissions: Iterable[GrantedPermission]) -> None:
        """Initializes the resolver. `base_permissions` are the permissions of every caller, including anonymous
        ones."""
        self._accounts = accounts
        self._names_by_hash = {
            user.password_hash.rpartition(":")[2]: name for name, user in accounts.users.items() if user.password_hash
        }
        permissions = tuple(permission for permission in base_permissions if permission.kind is not PermissionKind.KEYS)
        self._get_principal = cache(partial(_build_user_principal, accounts, permissions))

    def find_by_token_hash(self, token_hash: str, auth_method: str) -> Principal | None:
        return (
            self._get_principal(self._names_by_hash[token_hash], auth_method)
            if token_hash in self._names_by_hash
            else None
        )

    def find_by_name(self, name: str, auth_method: str) -> Principal | None:
        return self._get_principal(name, auth_method) if name in self._accounts.users else None


def _build_user_principal(
    accounts: AuthStore, base_permissions: tuple[GrantedPermission, ...], name: str, auth_method: str
) -> Principal:
    roles = accounts.users[name].roles
    grants = [grant for role in roles for grant in accounts.roles.get(role, ())]
    read = KeyRanges(grant[:2] for grant in grants if grant.kind != auth_pb2.Permission.WRITE)
    write = KeyRanges(grant[:2] for grant in grants if grant.kind != auth_pb2.Permission.READ)
    permissions = (GrantedPermission(PermissionKind.ADMIN),) if ROOT_ROLE in roles else base_permissions
    return Principal(name, auth_method, permissions, user=EtcdUserPermissions(accounts.revision, roles, read, write))
