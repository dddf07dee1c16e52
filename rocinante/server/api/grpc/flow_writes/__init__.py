"""Serves the claims, moves, renewals and releases of load balancers, from `Flow.Write` streams and from unary calls.

The cost of such a request is in its overhead, not in its few flows. `rounds.py` therefore proposes the requests of all
clients together. Each request remains a command of its own, with its client's request ID, so the log format,
deduplication and results are the same as for any other write.

- `sources.py`: a stream or a unary call, with its queue of requests and its form of response.
- `messages.py`: the encoding of the stream's messages.
- `requests.py`: parses the usual requests.
- `commands.py`: converts them to commands.
- `audit.py`: writes their audit records.
- `rounds.py`: proposes them, and passes every other request to the general handler of Update or Delete."""

__all__: list[str] = []
