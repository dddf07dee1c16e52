"""Limits, defaults and intervals of the affinity agent. Each name includes its unit."""

from typing import Final

from rocinante.backends.constants import BACKENDS_MAX

PROGRAM: Final = "agent affinity"

DEFAULT_LISTEN_ADDRESS: Final = "/run/rocinante-proxy/affinity/http"
STARTUP_WAIT_S_MAX: Final = 60.0
REPORT_INTERVAL_S: Final = 10.0
STOP_DRAIN_S: Final = 0.02
"""Time in which a stopping agent still serves one request on each open connection."""


LISTEN_BACKLOG_CONNECTIONS: Final = 4096
FIRST_VISITS_PER_TTL: Final = 10_000
"""Number of learned cookies that an agent stores per TTL for clients that have not shown that they return cookies."""
FIRST_GROUP_S: Final = 5.0
"""Time for which a client's requests without a cookie go to the backend of the first one."""
FIRST_GROUP_REQUESTS_MAX: Final = 8
"""Size of such a group. Without TLS, a browser sends at most six requests at once."""
FIRST_GROUP_RESOURCES_MAX: Final = 100
"""The size for requests that a browser marks as parts of a page. It is the usual limit on the streams of HTTP/2."""
FIRST_GROUP_PERIOD_S: Final = 60.0
"""Interval at which the seeds of a client's groups change."""
FIRST_GROUPS_MAX: Final = 4096
"""Number of clients, and of their new keys, that a service remembers."""
SPARE_RENEWAL_S: Final = 15
"""Age at which a request renews the spare cookie, if its browser sends only new cookies with a cross-site POST."""
COOKIE_VALUES_MAX: Final = 6
"""Number of a request's cookies that are tried as its key. Each can need reads from the cluster."""

PROXY_WAIT_S: Final = 15
"""Time for which a proxy waits for the agent. It covers a crash and a restart on a busy host."""
FALLBACK_WAIT_MS: Final = 800
"""The same if it can route the cookie itself."""
FALLBACK_RESPONSE_S: Final = 0.5
"""Time after which the agent responds to such a proxy without a verdict, to show that it is running."""
DEFAULT_ROUTES_DIRECTORY: Final = "/var/cache/rocinante-routes"
FALLBACK_RETRIES: Final = 7
"""Number of other backends that the fallback of Caddy or Envoy tries if one accepts no connection."""
CADDY_STANDBY_ADDRESS: Final = ("127.0.0.1", 8083)
"""A port needs no directory, and several Caddy processes can share it. The server only sends empty responses."""
DEFAULT_RELAY_ADDRESS: Final = "/run/rocinante-proxy/nginx/relay"
RESOLVER_PORT: Final = 8083
"""The port of nginx's internal DNS servers, which cannot use a Unix socket."""
UDP_IDLE_S_MAX: Final = 600
"""nginx ends a UDP session after one TTL without a datagram, or after this time, which is its own default."""
WATCH_S_MAX: Final = 7 * 24 * 3600
"""Longest time for which a request waits for the end of a backend."""
WATCHED_BACKENDS_MAX: Final = 4 * BACKENDS_MAX

STALE_SETTLE_S: Final = 2.0
"""Time without a request from stale files after which one from current files shows that the proxy was reloaded."""
STALE_MEMORY_S: Final = 600.0
"""Time for which stale files are reported if no request follows."""
MISSING_SERVICE_MEMORY_S: Final = 60.0
"""The same for a service that the agent lacks. It is shorter, because no request can show the reload."""

SCANNER_TICK_S: Final = 0.25
"""Interval at which the agent checks whether a scan of the socket table is due."""
POOLED_CONNECTION_S: Final = 5
"""Age at which the generated configurations stop reusing a connection to a backend. It is below `REUSE_S_MIN`."""
