"""Smoke test of an installed Rocinante: smoke.py COMMAND CLIENT_PYTHON GRPC_PORT REST_PORT.

It creates certificates, starts a node that requires a client certificate, and exercises the CLI, the REST API and the
Python client. It then restarts the node with the other gRPC transport and checks that the data is still there. It needs
only the standard library."""

import json
import os
import ssl
import subprocess
import sys
import tempfile
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

TIMEOUT_S: Final = 120
CLIENT_SCRIPT: Final = Path(__file__).resolve().with_name("smoke_client.py")
CA_FILE, CERT_FILE, KEY_FILE = "certificates/authority.crt", "certificates/lb1.crt", "certificates/lb1.key"
TOKEN: Final = "smoke-0123456789abcdef0123456789abcdef"


def run_command(*command: str | Path) -> str:
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=2 * TIMEOUT_S).stdout


def write_config(grpc_port: str, rest_port: str, **settings: object) -> None:
    node = {"name": "node1", "address": "127.0.0.1", "port": int(grpc_port), "rest": int(rest_port)}
    cluster = {"name": "smoke", "controllers": [node], "storage": {"dataDir": str(Path("data").resolve())}, **settings}
    Path("cluster.yaml").write_text(json.dumps({"artifact": {"cluster": cluster}}))


@contextmanager
def running_node(command: str) -> Iterator[None]:
    with subprocess.Popen([command, "node", "--config", "cluster.yaml", "--name", "node1"]) as node:
        try:
            yield
            node.terminate()
            assert node.wait(TIMEOUT_S) == 0
        finally:
            node.kill()


def check_rest(url: str) -> None:
    context = ssl.create_default_context(cafile=CA_FILE)

    def get(path: str) -> tuple[int, str]:
        handlers = urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
        try:
            with urllib.request.build_opener(*handlers).open(url + path, timeout=TIMEOUT_S) as response:
                return response.status, response.read().decode()
        except urllib.error.HTTPError as error:
            return error.code, error.read().decode()

    assert get("/v1/kv/greeting")[0] == 401
    context.load_cert_chain(CERT_FILE, KEY_FILE)
    for path, expected in (("/v1/kv/greeting", "hello"), ("/metrics", "\nrocinante_"), ("/", "<html")):
        status, body = get(path)
        assert status == 200, (path, status, body)
        assert expected in body, (path, body)


def main(command: str, client_python: str, grpc_port: str, rest_port: str) -> None:
    assert json.loads(run_command(command, "version", "-o", "json"))["compiled"]
    assert "Examples:" in run_command(command, "--help")
    write_config(grpc_port, rest_port)
    for arguments in (("authority",), ("nodes", "cluster.yaml"), ("client", "lb1")):
        run_command(command, "certificate", *arguments)
    Path("tokens").write_text(TOKEN)
    Path("access.yaml").write_text("callers: [{name: lb1, certificate: lb1, may: admin}]")
    files = {"authority": CA_FILE, "certificate": "certificates/node1.crt", "key": "certificates/node1.key"}
    tls = {name: str(Path(path).resolve()) for name, path in files.items()}
    auth = {"tokenFile": str(Path("tokens").resolve()), "accessFile": str(Path("access.yaml").resolve())}
    endpoint, url = f"127.0.0.1:{grpc_port}", f"https://127.0.0.1:{rest_port}"
    cli = (command, "--cluster", endpoint, "--timeout", f"{TIMEOUT_S}s", "--cacert", CA_FILE)

    write_config(grpc_port, rest_port, tls=tls, auth=auth)
    with running_node(command):
        with_certificate = (*cli, "--cert", CERT_FILE, "--key", KEY_FILE)
        run_command(*with_certificate, "kv", "put", "greeting", "hello")
        assert "node1" in run_command(*with_certificate, "status")
        check_rest(url)
        run_command(client_python, "-I", CLIENT_SCRIPT, endpoint, url, CA_FILE, CERT_FILE, KEY_FILE)
        run_command(*with_certificate, "snapshot", "save", "backup")

    write_config(grpc_port, rest_port, tls=tls, auth=auth, grpc={"transport": "grpcio"})
    with running_node(command):
        assert run_command(*cli, "--token-file", "tokens", "kv", "get", "--raw", "greeting").strip() == "hello"


if __name__ == "__main__":
    os.umask(0o077)
    with tempfile.TemporaryDirectory(prefix="rocinante-smoke-") as directory:
        os.chdir(directory)
        main(*sys.argv[1:])
