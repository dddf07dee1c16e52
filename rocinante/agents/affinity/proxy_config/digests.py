"""Lets `proxy check` see whether `proxy config` would now write something else for a service.

The check does not know the options with which a file was generated. The file therefore has a digest of what the same
release and service give with fixed options."""

from hashlib import sha256
from typing import Final

from rocinante.agents.affinity.proxy_config import caddy, nginx_router, nginx_stream
from rocinante.agents.affinity.proxy_config.options import ProxyOptions
from rocinante.backends.settings import ServiceConfig

_ADDRESS: Final = "127.0.0.1", 1
_OPTIONS: Final = ProxyOptions(_ADDRESS, wait_s=1, cookie_wait_ms=1)


def compute_caddy_digest(service: ServiceConfig) -> str:
    """Raises InvalidArgument."""
    return _hash(caddy.render_snippets([service], _OPTIONS))


def format_nginx_digest(service: ServiceConfig) -> str:
    """Returns a comment line. Raises InvalidArgument."""
    if service.protocol.is_layer4:
        text = nginx_stream.render_stream_part([service], _OPTIONS, _ADDRESS)
    else:
        text = nginx_router.render_upstreams_part([service], _OPTIONS, _ADDRESS, lease_key="key")
    return f"# The digest of {service.name}, for `rocinante proxy check`: {_hash(text)}\n"


def _hash(text: str) -> str:
    return sha256(text.encode()).hexdigest()[:12]
