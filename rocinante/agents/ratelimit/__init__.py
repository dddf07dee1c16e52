"""The agent for rate limits: answers Envoy's rate limit service, and HTTP for nginx and others.

rules.py     the limits, and the selection of those for a request
config.py      reads them from files in the form of envoyproxy/ratelimit
config_reload.py   does so in a separate process when the files have changed
service.py  decides requests, by `client.limits`, and encodes the answers
server.py      the port: gRPC and HTTP/1
metrics.py   the agent's counters, also those of each rule
agent.py     the process
"""

__all__: list[str] = []
