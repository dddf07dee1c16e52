"""The affinity agent, which tells nginx, Envoy, Caddy and other programs the backend of a session over HTTP.

agent                options and process lifecycle
service_file         reloads the file. The kernel balancers share it, and the next module
service_runtime      creates and closes the services
config               loads the services from a YAML file
config_layer4        the settings of TCP and UDP services
config_hints         explains the backends and protocols that it rejects
listeners            the listening sockets, which outlive the process under systemd
server               the HTTP interface
routing              finds the session of a proxied request, and learns it from a response
cookies              the cookie that the agent issues, and the parsing of cookie headers
service              the operations on one service's sessions
backend_watches      tells a proxy when the UDP clients of a backend must move
session_store        a service's affinity, and its replacement after a reload
saved_state          the copy of the sessions in the state directory
backend_record       the states of one backend
backends             the state machine that changes them, and decides whether sessions move
selection            ranks the backends, and chooses one for a known key
balancing            spreads the clients without a key, by the counts that `session_counts` supplies
observer_report      describes them to the cluster
backend_monitor      keeps the states current, with the next four modules
discovery            resolves the host names in the file
listings             publishes this host's backends, and finds those of other hosts
checker              decides when to check a backend
shared_status        exchanges states, votes and verdicts with the cluster
connection_scanner   reads the kernel's socket table for all services
service_connections  applies each scan to one service, with the next two modules and agents/session_holds.py
connection_report    counts the connections for its report
callers              notices a proxy in another network namespace
health_check         one check, with the next two modules
backend_tls          follows the CA file, and explains failed handshakes
check_http2          the messages of an HTTP/2 or gRPC check
stale_files          notices generated files that no longer match a service
proxy_identity       finds out which files have sent a request
proxy_config         generates the configurations of nginx, Caddy and Envoy
metrics              the agent's metrics
"""

__all__: list[str] = []
