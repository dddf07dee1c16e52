"""The REST API and the web UI: a Bottle application served by waitress. It accesses the node through
`rocinante.server.interfaces`.

    app, routing, context  code shared by all routes
    openapi                the OpenAPI document
    flows, kv              data routes
    stick_tables           data routes, and `/v1/limits`, whose counters are in stick tables
    cluster, events        members, status, links and admin operations; the event stream
    etcd_gateway           etcd's JSON API
    health, metrics        endpoints for load balancers and Prometheus
    login, security        authentication and browser security
    server, listener       startup and shutdown; listening ports and TLS
    connections, requests  client connections and their limits; request framing
    workers                the waitress thread pools that run the application
"""

from rocinante.server.api.rest.server import RestServer

__all__ = ["RestServer"]
