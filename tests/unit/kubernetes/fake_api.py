"""A fake of the part of the Kubernetes API that a pod uses: one StatefulSet and one ConfigMap, with TLS and token
authentication."""

import json
import ssl
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

from tests.support.ca import CertificateAuthority

NAMESPACE: Final = "shop"
TOKEN: Final = "a-token-of-the-service-account"


class FakeKubernetesApi:
    """A fake Kubernetes API server, used as a context manager.

    `replicas` is the replica count of the StatefulSet `name`, and `config_map_data` is the data of its ConfigMap.
    `account_dir` is the service account directory that Kubernetes mounts into each pod."""

    def __init__(
        self, directory: Path, name: str, *, replicas: int = 1, address: str = "127.0.0.1", namespace: str = NAMESPACE
    ) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.replicas = replicas
        self.spec: dict[str, Any] = {}
        self.metadata: dict[str, Any] = {}
        self.config_map_data: dict[str, str] = {}
        self.exists = True
        self.requests: list[str] = []
        self.account_dir = directory / "account"
        self.account_dir.mkdir()
        files = CertificateAuthority(directory / "authority").files("api", addresses=(address,))
        (self.account_dir / "ca.crt").write_bytes(files.authority.read_bytes())
        (self.account_dir / "token").write_text(TOKEN)
        (self.account_dir / "namespace").write_text(namespace)
        self._stateful_set_path = f"/apis/apps/v1/namespaces/{namespace}/statefulsets/{name}"
        self._config_map_path = f"/api/v1/namespaces/{namespace}/configmaps/{name}"
        self._server = ThreadingHTTPServer((address, 0), self._create_handler_class())
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        assert files.certificate is not None
        context.load_cert_chain(files.certificate, files.key)
        self._server.socket = context.wrap_socket(self._server.socket, server_side=True)
        self.environment = {
            "KUBERNETES_SERVICE_HOST": address,
            "KUBERNETES_SERVICE_PORT": str(self._server.server_address[1]),
        }

    def handle_request(self, method: str, path: str, token: str, patch: dict[str, Any]) -> tuple[int, dict[str, Any]]:
        self.requests.append(f"{method} {path.rpartition('/')[2]}")
        if token != f"Bearer {TOKEN}":
            return 403, {"kind": "Status", "message": "this service account may not do that"}
        if not self.exists:
            return 404, {"kind": "Status", "message": "not found"}
        if (method, path) == ("GET", self._stateful_set_path):
            return 200, {"metadata": self.metadata, "spec": {"replicas": self.replicas, **self.spec}}
        if path != self._config_map_path:
            return 404, {"kind": "Status", "message": "not found"}
        if method == "PATCH":
            self.config_map_data |= patch["data"]
        return 200, {"metadata": {}, **({"data": self.config_map_data} if self.config_map_data else {})}

    def _create_handler_class(self) -> type[BaseHTTPRequestHandler]:
        api = self

        class RequestHandler(BaseHTTPRequestHandler):
            def _serve(self) -> None:
                body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
                token = self.headers.get("Authorization", "")
                status, response = api.handle_request(self.command, self.path, token, json.loads(body or b"{}"))
                encoded = json.dumps(response).encode()
                self.send_response(status)
                self.send_header("Content-Length", str(len(encoded)))
                self.end_headers()
                self.wfile.write(encoded)

            do_GET = do_PATCH = _serve

            def log_message(self, *_: Any) -> None:
                """Logs nothing, because tests read `requests` instead."""

        return RequestHandler

    def __enter__(self) -> Self:
        threading.Thread(target=self._server.serve_forever, kwargs={"poll_interval": 0.05}, daemon=True).start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._server.shutdown()
        self._server.server_close()
