"""Sends a single HTTP request to a node or to the Kubernetes API.

It calls the transport of httpx directly, because `httpx.Client` would log each request and read proxy settings."""

import ssl
from collections.abc import Mapping
from contextlib import closing

import httpx


class ConnectFailed(OSError):
    """The connection or its TLS handshake failed, so the request was not sent."""


def send_request(
    method: str,
    address: tuple[str, int],
    path: str,
    *,
    headers: Mapping[str, str],
    tls: ssl.SSLContext | None,
    timeout_s: float,
    bytes_max: int,
    body: bytes | None = None,
    server_name: str = "",
) -> tuple[int, bytes]:
    """Returns the status and the first `bytes_max` bytes of the response's body. Raises OSError.

    The server's certificate must be valid for `server_name`, or by default for the host in `address`."""
    host, port = address
    extensions = {"timeout": httpx.Timeout(timeout_s).as_dict(), "sni_hostname": server_name or host}
    content = b""
    try:
        url = httpx.URL(scheme="https" if tls else "http", host=host, port=port, path=path)
        request = httpx.Request(method, url, headers=headers, content=body, extensions=extensions)
        with (
            httpx.HTTPTransport(verify=tls or False) as transport,
            closing(transport.handle_request(request)) as response,
        ):
            for chunk in response.iter_raw():
                content += chunk
                if len(content) >= bytes_max:
                    break
    except (httpx.ConnectError, httpx.ConnectTimeout) as error:
        raise ConnectFailed(str(error)) from None
    except (httpx.HTTPError, httpx.InvalidURL) as error:
        raise OSError(str(error)) from None
    return response.status_code, content[:bytes_max]
