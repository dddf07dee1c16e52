"""The affinity agent, which tells nginx, Envoy, Caddy and other programs the backend of a session over HTTP.
It builds on `agents/services/`.

agent                options and process lifecycle
listeners            the listening sockets, which outlive the process under systemd
server               the HTTP interface
routing              finds the session of a proxied request, and learns it from a response
cookies              the cookie that the agent issues, and the parsing of cookie headers
service              the operations on one service's sessions
backend_watches      tells a proxy when the UDP clients of a backend must move
connection_scanner   reads the kernel's socket table for all services
service_connections  applies each scan to one service, with the next module and agents/session_holds.py
idle_sessions        finds the held sessions that are no load
callers              identifies the proxy
fallback             accounts for a proxy that serves without the agent
route_directory      the files that such a proxy reads
nginx_check          finds the settings of a site that do not work with the agent, using `nginx_dump`
stale_files          notices generated files that no longer match a service
proxy_identity       finds out which files have sent a request
proxy_config         generates the configurations of nginx, Caddy and Envoy
metrics              the agent's metrics
"""

__all__: list[str] = []
