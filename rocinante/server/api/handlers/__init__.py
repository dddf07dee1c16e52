"""The operations that gRPC and REST both offer. Each is here once, with its rights, its checks, its command or read,
and its answer. One that only etcd's API has is beside its messages, in `services/etcd`.

gRPC (`services/`) and REST (`rest/`) only translate into these functions and out of them. A request in progress is an
`Asking`.
"""

from rocinante.server.api.handlers.context import Asking

__all__ = ["Asking"]
