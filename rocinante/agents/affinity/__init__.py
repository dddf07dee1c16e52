"""The affinity agent, which tells nginx, Envoy, Caddy and other programs the backend of a session over HTTP.

agent            options, reloads and process lifecycle
config           loads the services from a YAML file
listeners        the listening sockets, which outlive the process under systemd
server           the HTTP interface
routing          finds the session of a proxied request, and learns it from a response
cookies          the cookie that the agent issues, and the parsing of cookie headers
service          the operations on one service's sessions
session_store    a service's affinity, and its replacement after a reload
saved_state      the copy of the sessions in the state directory
backends         the state of the backends, and the choice among them
backend_monitor  keeps that state current: DNS, listings and health checks
health_check     one TCP or HTTP check
proxy_config     generates the configurations of nginx, Caddy and Envoy
metrics          the agent's metrics
"""

__all__: list[str] = []
