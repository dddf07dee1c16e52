"""The affinity agent, which tells nginx, Envoy, Caddy and other programs the backend of a session over HTTP.

agent     options, reloads and process lifecycle
config    loads the services from a YAML file
backends  health checks and the choice of a backend
service   the operations on one service's sessions, built on `client.flows.affinity`
server    the HTTP interface
metrics   the agent's metrics
"""

__all__: list[str] = []
