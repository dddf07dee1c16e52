"""Explains backends and protocols that other proxies accept, but the services file does not."""

from typing import Final

_GATEWAYS: Final = {
    **dict.fromkeys(("fastcgi", "fcgi", "php-fpm"), "FastCGI"),
    "uwsgi": "uwsgi",
    "scgi": "SCGI",
    "ajp": "AJP",
}
_SYNONYMS: Final = {
    **{name: name for name in ("http", "https", "h2c", "h2", "grpc", "grpcs", "tcp", "udp")},
    "ws": "http",
    "wss": "https",
    "websocket": "http or https",
    "http2": "h2 or h2c",
    "http/2": "h2 or h2c",
}
_UNIX_SOCKETS: Final = "Unix sockets are not supported, because every proxy host must reach each backend over TCP"


def explain_protocol(text: str) -> str:
    """Returns why a `protocol` is invalid, or "" if there is no specific cause."""
    name = text.lower().partition(":")[0]
    return _explain_unsupported(name) or (f"write {_SYNONYMS[name]}" if name in _SYNONYMS else "")


def explain_backend(text: str) -> str:
    """Returns why the address of a backend is invalid, or "" if there is no specific cause."""
    text = text.lower()
    if text.startswith(("/", "unix/")) or "unix:" in text:
        return _UNIX_SOCKETS
    scheme, separator, _ = text.partition("://")
    if separator and scheme in _SYNONYMS:
        return f"a backend is not a URL: write only HOST:PORT, and set the service's protocol to {_SYNONYMS[scheme]}"
    return _explain_unsupported(text.partition(":")[0]) if separator or ":/" in text else ""


def _explain_unsupported(name: str) -> str:
    if name in _GATEWAYS:
        return f"{_GATEWAYS[name]} is not supported: run an HTTP server in front of the application on each backend"
    if name in ("h3", "http3", "http/3", "quic"):
        return "HTTP/3 to backends is not supported: use h2 or https"
    return _UNIX_SOCKETS if name == "unix" else ""
