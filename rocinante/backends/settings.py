"""The settings of a service, which `agents/services/config.py` loads from a file."""

from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Final, NamedTuple

from rocinante.backends import constants
from rocinante.flows import Backend
from rocinante.flows.filter import NetworkPrefix

KEY_HEADER: Final = b"x-affinity-key"
SYSTEM_CA_BUNDLE: Final = Path("/etc/ssl/certs/ca-certificates.crt")


class BackendName(NamedTuple):
    """A host name and a port. Each address of the name is a backend."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"


@dataclass(frozen=True, slots=True)
class BackendConfig:
    address: Backend | BackendName
    weight: int = 1
    is_draining: bool = False


class Protocol(StrEnum):
    """What the proxy and the health check speak to the backends."""

    HTTP = "http"
    HTTPS = "https"
    H2C = "h2c"
    H2 = "h2"
    GRPC = "grpc"
    GRPCS = "grpcs"
    TCP = "tcp"
    UDP = "udp"

    @property
    def is_layer4(self) -> bool:
        return self in (Protocol.TCP, Protocol.UDP)

    @property
    def uses_tls(self) -> bool:
        return self in (Protocol.HTTPS, Protocol.H2, Protocol.GRPCS)

    @property
    def uses_http2(self) -> bool:
        return self in (Protocol.H2C, Protocol.H2, Protocol.GRPC, Protocol.GRPCS)

    @property
    def is_grpc(self) -> bool:
        return self in (Protocol.GRPC, Protocol.GRPCS)


class Frontend(NamedTuple):
    """An address and port on which clients reach a TCP or UDP service."""

    protocol: Protocol
    address: Backend
    is_extra: bool = False
    """Whether the port is one of `extraPorts`, which leads to the same port of the backend's host."""

    def overlaps(self, other: Frontend) -> bool:
        return self.protocol is other.protocol and overlaps(self.address, other.address)


@dataclass(frozen=True, slots=True)
class BackendTls:
    """How the certificates of a service's backends are verified."""

    ca: Path = SYSTEM_CA_BUNDLE
    server_name: str = ""
    """The DNS name that every backend's certificate must have. It is empty only if the protocol has no TLS."""


@dataclass(frozen=True, slots=True)
class HealthCheckConfig:
    path: str = ""
    """The target of an HTTP request. If empty, the check only connects, or calls the health service of gRPC."""
    host: str = ""
    statuses: frozenset[int] = frozenset(range(200, 400))
    interval_s: float = constants.CHECK_INTERVAL_S
    timeout_s: float = constants.CHECK_TIMEOUT_S
    fall: int = constants.DEAD_AFTER_CHECKS
    rise: int = 1
    port: int = 0
    """The port to check. 0 is the backend's own."""
    drain_statuses: frozenset[int] = frozenset()
    """The statuses with which a healthy backend asks for no new sessions."""
    protocol: Protocol = Protocol.HTTP
    """Never TCP: a check that only connects is HTTP without a path, so that all such checks are equal."""
    tls: BackendTls = BackendTls()
    send: bytes = b""
    """The datagram of a UDP check."""
    expect: bytes = b""
    """The bytes that its response must contain."""

    @property
    def only_connects(self) -> bool:
        return self.protocol is Protocol.HTTP and not self.path


TCP_CHECK: Final = HealthCheckConfig()


class Balance(StrEnum):
    """What a gateway hashes to choose the backend of a new flow."""

    CLIENT = "client"
    CONNECTION = "connection"


class RemoteProxy(StrEnum):
    """What a drain does about a proxy in another network namespace, whose connections the agent cannot count."""

    WAIT = "wait"
    WARN = "warn"


class Removal(StrEnum):
    """What happens to the sessions of a backend that leaves the file or DNS."""

    MOVE = "move"
    DRAIN = "drain"


@dataclass(frozen=True, slots=True)
class ServiceConfig:
    name: str
    backends: tuple[BackendConfig, ...]
    ttl_s: float = constants.DEFAULT_TTL_S
    cookie: bytes = b""
    """The cookie that holds the key of a proxied request. If empty, `header` holds it."""
    header: bytes = KEY_HEADER
    is_learned: bool = False
    """Whether the backends issue the keys."""
    is_issued: bool = False
    """Whether the agent issues the cookie."""
    lacks_kind: bool = False
    """Whether the file names a cookie, but does not say who issues it. It is then a known key."""
    cookie_attributes: str = ""
    """Replaces the default attributes of a cookie that the agent issues."""
    check: HealthCheckConfig | None = TCP_CHECK
    has_failover: bool = False
    """Whether new sessions may use the backends of other hosts while none in the file is usable. A director gives up
    its addresses instead (`other_sites.py`)."""
    has_mirror: bool = True
    """Whether the agent holds all sessions of the service, or only those that it uses."""
    move_after_s: float = 0.0
    """Time for which sessions stay on a failed backend."""
    removal: Removal = Removal.MOVE
    networks: tuple[NetworkPrefix, ...] = ()
    """Where the backends that only other hosts list may be. Empty is anywhere."""
    protocol: Protocol = Protocol.HTTP
    tls: BackendTls = BackendTls()
    listen: tuple[Backend, ...] = ()
    """The addresses of a TCP or UDP service. They may be wildcards."""
    extra_ports: tuple[int, ...] = ()
    has_proxy_protocol: bool = False
    """Whether a proxy tells the backend the client's address with the PROXY protocol."""
    balance: Balance = Balance.CLIENT
    forget_after_s: float = 0.0
    """Time for which this host blocks drains once its agent is silent or stopped. 0 is the maximum."""
    remote_proxy: RemoteProxy = RemoteProxy.WAIT

    def allows_guest(self, backend: Backend) -> bool:
        return not self.networks or any(network.contains(backend.address) for network in self.networks)

    @property
    def frontends(self) -> tuple[Frontend, ...]:
        """The listen addresses, followed by each of their hosts with each extra port."""
        extra = dict.fromkeys(Backend(item.address, port) for item in self.listen for port in self.extra_ports)
        return (
            *(Frontend(self.protocol, address) for address in self.listen),
            *(Frontend(self.protocol, address, is_extra=True) for address in extra),
        )


def overlaps(first: Backend, second: Backend) -> bool:
    """Returns whether two listen addresses can receive the same packet. A wildcard covers only its own family."""
    if first.port != second.port or len(first.address) != len(second.address):
        return False
    return first.address == second.address or not (any(first.address) and any(second.address))
