"""Generates the configurations of nginx, Caddy and Envoy from the services.

All three work alike. They call `/route` before a request, `/retry` after a failed connection attempt, and, for learned
sessions, `/observe` before they pass on a response. The agent makes every decision and parses all cookies.

`nginx_stream` and `envoy_tcp` serve the TCP and UDP services, with one lookup per connection."""

__all__: list[str] = []
