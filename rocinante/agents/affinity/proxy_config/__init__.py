"""Generates the configurations of nginx, Caddy and Envoy from the services.

All three work alike. They call `/route` before a request, `/retry` after a failed connection attempt, and, for learned
sessions, `/observe` before they pass on a response. The agent makes every decision and parses all cookies.

TCP and UDP services have one lookup per connection.

The configurations are in `templates`, and the programs that need no values in `scripts`. The modules only compute
those values. After a change, `python -m tests.golden` shows its effect in the diff."""

__all__: list[str] = []
