"""The option that names the services file, and the description of its settings."""

from pathlib import Path
from typing import Annotated, Final

from rocinante.cli.help import option

DEFAULT_SERVICES_FILE: Final = Path("/etc/rocinante/services.yaml")
ServicesOption = Annotated[Path, option("--services FILE", "YAML file with the services and their backends.")]
SERVICES_HELP: Final = """\
`services` maps up to 64 names to their settings. A name has at most 63 letters, digits, `.`, `_` and `-`, and
starts with a letter. The settings are:

`cookie` or `header`: where a request has its key. A cookie requires `issued` or `learned`. Without any of these four
settings, the agent issues a cookie, such as route_web for the service web.

`ttl`: the lifetime of a session after its last request (default 1h). On a gateway, it is the idle time after which a
connection delays no drain.

`issued`: whether the agent issues the cookie.

`learned`: whether the backends issue the keys. Write false for a cookie that every request already has.

`cookieAttributes`: the attributes of the agent's cookie (default `Path=/; HttpOnly`, and
`SameSite=None; Secure` with TLS).

`protocol`: the protocol of the backends: `http` (the default), `https`, `h2c`, `h2`, `grpc`, `grpcs`, `tcp` or `udp`.
A `tcp` or `udp` service identifies a client by its address, and has no cookie or header.

`listen`: for `tcp` and `udp`, the IP:PORT that clients connect to, or a list of up to 16 (required). A gateway or
director needs a specific address, and backends of the same address family.

`extraPorts`: up to 16 further ports on each `listen` address. Each leads to the same port of the backend's host.

`balance`: `client` to send all flows of an address to one backend (the default), or `connection` to hash the source
port too. Only a gateway supports `connection`.

`proxyProtocol`: whether a proxy sends the PROXY header to the backends (default false).

`tls`: for `https`, `h2` and `grpcs`, a mapping with `ca` (default /etc/ssl/certs/ca-certificates.crt) and
`serverName`, the DNS name in every backend's certificate (required unless all backends have the same host name).

`check`: true to check each backend once a second (the default), false for no checks, or a mapping with `path`,
`host`, `port`, `protocol`, `status`, `drainStatus`, `interval`, `timeout`, `fall` and `rise`. A `udp` service
needs false, a TCP `port`, or `send` with a datagram and optionally `expect` with bytes that the response must
contain. Both are text, or a mapping such as `{hex: "00 01"}`.

`moveAfter`: the time for which sessions stay on a failed backend, even one that refuses connections (default 0s, at
most 1h).

`removal`: `move` to move the sessions of a backend that leaves the file or DNS (the default), or `drain` to keep
them there while it passes its checks.

`forgetAfter`: the time for which this host blocks drains once its agent is silent or stopped (default and maximum
168h). An agent counts as silent after 30 s.

`remoteProxy`: `wait` if drains must wait for a proxy in another network namespace, whose connections are unknown
(the default), or `warn` to accept a warning.

`failover`: whether new sessions use the backends that other hosts list, such as those of another datacenter, while
none in this file is usable. A director gives up its addresses instead. The default is false for proxies, and true for
gateways and directors.

`networks`: the networks, such as 10.0.0.0/24, in which the agent uses backends that only other hosts list (default
all). The session of any other backend moves.

`mirror`: whether the agent holds all sessions of the service (the default), or only those that it has served.

`backends`: at most 256, each as HOST:PORT or with `address`, `weight` (1 to 1,000) and `draining`. Put
an IPv6 address and its port in quotes.

Top-level keys that begin with `x-` are ignored, so they can hold YAML anchors."""
