"""The rate limit agent, which implements Envoy's rate limit service and an HTTP interface for nginx and other clients.

agent          options and process lifecycle
rules          limit definitions and their matching against requests
config         loads the rules from files in the format of envoyproxy/ratelimit
config_reload  reloads changed files in a separate process
service        decides requests using `client.limits` and encodes the responses
server         the gRPC and HTTP/1 listener
metrics        agent-wide and per-rule metrics
"""

__all__: list[str] = []
