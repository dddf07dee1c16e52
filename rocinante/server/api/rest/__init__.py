"""REST and the web page: a Bottle application on waitress that sees the node through `rocinante.server.interfaces`.

app, routing, context  what all routes share; openapi: their description
flows, kv, sticks      the routes of the data; `sticks` also has `/v1/limits`, whose counts are in stick tables
cluster, events        members, status, links and actions; changes as they happen
gateway                etcd's API as JSON
health, metrics        for load balancers and Prometheus
login, security        callers and their browsers
server, front          start and stop; the ports, with TLS
connections, requests  the clients' connections and their limits; where a request ends
workers                waitress's threads, which run the application
"""

from __future__ import annotations

from rocinante.server.api.rest.server import RestServer

__all__ = ["RestServer"]
