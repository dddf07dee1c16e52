"""A client of the REST API that fails over between the nodes of a datacenter."""

from __future__ import annotations

import base64
import json
import re
import ssl
import tempfile
import time
from http import HTTPStatus
from http.client import HTTPException
from typing import IO, TYPE_CHECKING, Any, NamedTuple
from urllib.error import HTTPError
from urllib.parse import urlencode, urlsplit

from ansible.module_utils.basic import env_fallback
from ansible.module_utils.urls import make_context, open_url

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

CONNECTION_OPTIONS: dict[str, dict[str, Any]] = {
    "endpoints": {"type": "list", "elements": "str", "required": True},
    "token": {"type": "str", "no_log": True, "fallback": (env_fallback, ["ROCINANTE_TOKEN"])},
    "ca_path": {"type": "path"},
    "client_cert": {"type": "path"},
    "client_key": {"type": "path"},
    "timeout": {"type": "int", "default": 30},
}
_STATUS_PATH = "/v1/backends/status"
_FIRST_ATTEMPT_TIMEOUT_S = 5.0
_ATTEMPT_TIMEOUT_S_MIN = 0.1
_ATTEMPT_TIMEOUT_S_MAX = 60.0
"""The longest that a node accepts."""
_RETRY_DELAY_S = 0.5
_AUTHORITY_SEPARATOR = r"\.(?=MII)"
"""A token may carry CAs: `TOKEN.CA[.CA]`, each in DER format and unpadded URL-safe base64, which begins with `MII`."""
_RETRIED_CODES = ("UNAVAILABLE", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED")


class ClusterError(Exception):
    """A request or a wait has failed. `reason` is the API's reason, or its code if the error has none."""

    def __init__(self, message: str, reason: str) -> None:
        super().__init__(message)
        self.reason = reason


class InvalidOption(ClusterError):
    def __init__(self, message: str) -> None:
        super().__init__(message, "INVALID_ARGUMENT")


class Unavailable(ClusterError):
    """The request may succeed later."""


class _NoResponse(Unavailable):
    """The node is down, or something else has responded."""

    def __init__(self, message: str) -> None:
        super().__init__(message, "UNAVAILABLE")


class _Rejected(ClusterError):
    """One node cannot serve this client, but another may, as during a rotation."""


class _Request(NamedTuple):
    path: str
    body: Mapping[str, Any] | None = None

    @property
    def is_change(self) -> bool:
        return self.body is not None and not self.body.get("dry_run")


class RestClient:
    """Sends each request to the node that last responded. `options` has the keys of `CONNECTION_OPTIONS`."""

    def __init__(self, options: Mapping[str, Any]) -> None:
        self._endpoints = [_parse_endpoint(text) for text in options["endpoints"]]
        self._timeout_s = options["timeout"]
        if not self._endpoints:
            raise InvalidOption("endpoints must not be empty")
        if self._timeout_s <= 0:
            raise InvalidOption("timeout must be greater than 0")
        token, *authorities = re.split(_AUTHORITY_SEPARATOR, (options["token"] or "").strip())
        self._headers = {"Content-Type": "application/json", **_build_authorization(token)}
        if authorities and not options["ca_path"]:
            if any(endpoint.startswith("http:") for endpoint in self._endpoints):
                raise InvalidOption("endpoints must start with https://, because the token is for a cluster with TLS")
            self._authority_file = _write_authorities(authorities)
            options = {**options, "ca_path": self._authority_file.name}
        self._tls = _load_tls_files(options, self._endpoints)
        self.has_retried_change = False
        """Whether an attempt of a change has failed in a way that leaves open whether it was applied."""

    def list_services(
        self, service: str, address: str = "", *, sessions: bool, exclude: Sequence[str] = ()
    ) -> list[dict[str, Any]]:
        """Returns the status of the services. An empty `service` or `address` selects all."""
        query = {"service": service, "address": address, "exclude": ",".join(exclude)}
        query["skip_sessions"] = "" if sessions else "true"
        text = urlencode({name: value for name, value in query.items() if value})
        services: list[dict[str, Any]] = self._call(_Request(f"{_STATUS_PATH}?{text}"))["services"]
        return services

    def change_states(self, fields: Mapping[str, Any]) -> dict[str, Any]:
        """Changes the state of backends. That is idempotent, so it is retried like a read."""
        return self._call(_Request(_STATUS_PATH, {name: value for name, value in fields.items() if value}))

    def _call(self, request: _Request) -> dict[str, Any]:
        end_s = time.monotonic() + self._timeout_s
        attempt_s = min(_FIRST_ATTEMPT_TIMEOUT_S, self._timeout_s / len(self._endpoints))
        while True:
            errors: dict[str, ClusterError] = {}
            for endpoint in list(self._endpoints):
                try:
                    timeout_s = max(_ATTEMPT_TIMEOUT_S_MIN, min(attempt_s, end_s - time.monotonic()))
                    return self._send(endpoint, request, timeout_s)
                except (Unavailable, _Rejected) as error:
                    errors[endpoint] = error
                    self._endpoints.append(self._endpoints.pop(0))
                    self.has_retried_change |= request.is_change and isinstance(error, Unavailable)
            summary = "; ".join(f"{endpoint}: {error}" for endpoint, error in errors.items())
            responses = [error for error in errors.values() if not isinstance(error, _NoResponse)]
            if responses and all(isinstance(error, _Rejected) for error in responses):
                raise ClusterError(summary, responses[0].reason)
            if time.monotonic() + _RETRY_DELAY_S >= end_s:
                doubt = "; the change may or may not have been applied" if request.is_change else ""
                raise Unavailable(
                    f"no node could serve the request within {self._timeout_s} s ({summary}){doubt}", "UNAVAILABLE"
                )
            time.sleep(_RETRY_DELAY_S)
            attempt_s = min(2 * attempt_s, _ATTEMPT_TIMEOUT_S_MAX)

    def _send(self, endpoint: str, request: _Request, timeout_s: float) -> dict[str, Any]:
        try:
            try:
                response = open_url(
                    endpoint + request.path,
                    data=None if request.body is None else json.dumps(request.body),
                    method="GET" if request.body is None else "POST",
                    headers={**self._headers, "Rocinante-Timeout-Ms": str(int(1000 * timeout_s))},
                    timeout=timeout_s,
                    follow_redirects="none",
                    use_proxy=False,
                    use_netrc=False,
                    **self._tls,
                )
            except HTTPError as error:
                response = error
            with response:
                return _parse_response(response.code, response.headers.get("Rocinante-Reason"), response.read())
        except (OSError, HTTPException) as error:
            cause = getattr(error, "reason", None)
            if isinstance(cause, ssl.SSLCertVerificationError):
                text = (
                    f"its certificate is not trusted ({cause.verify_message}): check the address, and token or ca_path"
                )
                raise _Rejected(text, "UNTRUSTED_CERTIFICATE") from None
            raise _NoResponse(str(cause or error)) from None


def _parse_response(status: int, reason: str | None, body: bytes) -> dict[str, Any]:
    try:
        document: dict[str, Any] = json.loads(body)
        if status == HTTPStatus.OK and isinstance(document["services"], list):
            return document
        code = document["error"]["code"]
        message = document["error"]["message"]
    except (KeyError, TypeError, ValueError):
        raise _NoResponse(f"the response (HTTP {status}) is not from a node: check the address") from None
    if code in _RETRIED_CODES:
        raise Unavailable(message, reason or code)
    raise (_Rejected if code == "UNAUTHENTICATED" else ClusterError)(message, reason or code)


def _parse_endpoint(text: str) -> str:
    """Returns the URL without a trailing slash. The error omits the text, which may contain a password."""
    try:
        url = urlsplit(text)
        is_valid = bool(re.fullmatch(r"https?://[^/?#@\s]+/?", text) and url.hostname and url.port != 0)
    except ValueError:
        is_valid = False
    if not is_valid:
        raise InvalidOption("each of endpoints must be http://HOST:PORT or https://HOST:PORT")
    return text.rstrip("/")


def _build_authorization(token: str) -> dict[str, str]:
    if not re.fullmatch("[!-~]*", token):
        raise InvalidOption("token must consist of printable ASCII characters without spaces")
    return {"Authorization": f"Bearer {token}"} if token else {}


def _write_authorities(authorities: Sequence[str]) -> IO[str]:
    """Returns a temporary file with the CAs of a token, because `open_url` accepts only a path."""
    try:
        text = "".join(ssl.DER_cert_to_PEM_cert(base64.urlsafe_b64decode(f"{item}==")) for item in authorities)
        ssl.create_default_context(cadata=text)
    except (ValueError, ssl.SSLError):
        raise InvalidOption("the CA in token is truncated or damaged: copy the whole token as one line") from None
    file = tempfile.NamedTemporaryFile("w", suffix=".crt")  # noqa: SIM115 (it lives as long as the client)
    file.write(text)
    file.flush()
    return file


def _load_tls_files(options: Mapping[str, Any], endpoints: Sequence[str]) -> dict[str, str]:
    """Returns the TLS arguments of `open_url`. Raises InvalidOption for a file that every attempt would fail on."""
    files = {name: options[name] for name in ("ca_path", "client_cert", "client_key") if options[name]}
    if not files:
        return {}
    if any(endpoint.startswith("http:") for endpoint in endpoints):
        raise InvalidOption(f"endpoints must start with https:// to use {' and '.join(files)}")
    if "client_key" in files and "client_cert" not in files:
        raise InvalidOption("client_key requires client_cert")
    try:
        make_context(files.get("ca_path"), client_cert=files.get("client_cert"), client_key=files.get("client_key"))
    except OSError as error:
        names = ", ".join(f"{name} {path}" for name, path in files.items())
        raise InvalidOption(f"cannot load {names} on the host that runs the module: {error}") from None
    return files
