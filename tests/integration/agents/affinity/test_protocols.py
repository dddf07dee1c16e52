"""Runs backends that speak TLS, HTTP/2 and gRPC behind all three proxies, and proxies whose files are stale."""

import queue
import ssl

import grpc
import httpx
import pytest

from rocinante.backends.settings import Protocol
from tests.integration.agents.affinity.drains import drain, wait_connections
from tests.integration.agents.affinity.generated import needs_proxies, start_generated
from tests.integration.agents.affinity.harness import PROXIES, send, web_service
from tests.support.ca import CertificateAuthority
from tests.support.polling import TIMEOUT_S, wait_until
from tests.support.protocol_backends import GrpcBackend, WebBackend

pytestmark = [pytest.mark.slow, needs_proxies]
NAME = "app.test"


class WebUser:
    """Keeps the issued cookie for all proxies."""

    settings = {"cookie": "route", "issued": True}  # noqa: RUF012

    def __init__(self, site, ca):
        context = ssl.create_default_context(cafile=ca.path)
        self._client = site.enter_context(httpx.Client(verify=context, timeout=TIMEOUT_S, trust_env=False))

    def get(self, proxy):
        return self._client.get(f"https://127.0.0.1:{proxy.port}/")

    def find_backend(self, proxy):
        response = self.get(proxy)
        assert response.status_code == 200, proxy.process.log.read_text()
        return response.text


class GrpcUser:
    """Has its key in the metadata of each call."""

    settings = {"header": "X-User"}  # noqa: RUF012

    def __init__(self, _site, ca):
        self._credentials = grpc.ssl_channel_credentials(ca.path.read_bytes())

    def find_backend(self, proxy):
        """Makes a call, and then a stream in which each message waits for the response to the previous one."""
        options = {"metadata": [("x-user", "ann")], "timeout": TIMEOUT_S}
        with grpc.secure_channel(proxy.address, self._credentials, [("grpc.enable_http_proxy", 0)]) as channel:
            backend = channel.unary_unary("/test.Echo/Call")(b"", **options).decode().strip()
            messages = queue.SimpleQueue()
            responses = channel.stream_stream("/test.Echo/Stream")(iter(messages.get, None), **options)
            try:
                for word in ("one", "two", "three"):
                    messages.put(word.encode())
                    assert next(responses).decode() == f"{backend} {word}"
            finally:
                messages.put(None)
            assert list(responses) == []
            with pytest.raises(grpc.RpcError) as error:
                channel.unary_unary("/test.Echo/Missing")(b"", **options)
            assert error.value.code() is grpc.StatusCode.UNIMPLEMENTED
        return backend


@pytest.mark.parametrize("protocol", [item for item in list(Protocol)[1:] if not item.is_layer4])
def test_session_is_sticky_at_all_proxies_until_its_backend_dies(site, own_client, tmp_path, protocol):
    ca = CertificateAuthority(tmp_path)
    tls = ca.files(NAME) if protocol.uses_tls else None
    backends = {}
    for _ in range(len(PROXIES) + 1):
        backend = GrpcBackend(tls=tls) if protocol.is_grpc else WebBackend(is_http2=protocol.uses_http2, tls=tls)
        site.callback(backend.stop)
        backends[backend.address] = backend
    user = (GrpcUser if protocol.is_grpc else WebUser)(site, ca)
    # Only the first round of checks runs, so each proxy meets a dead backend itself.
    service = {"backends": list(backends), "protocol": protocol, "check": {"interval": "1h", "timeout": "1m"}}
    service |= user.settings | ({"tls": {"ca": str(ca.path), "serverName": NAME}} if tls else {})
    agent = site.start_agent(own_client.endpoints, {"web": service})
    agent.wait_status(ready=True, backends_up=len(backends))
    site_tls = ca.files("site").key.with_suffix("")
    nginx = "current-nginx" if protocol.uses_http2 and not protocol.is_grpc else "nginx"
    proxies = [
        start_generated(site, nginx, agent, tls=site_tls, recipe="nginx/grpc.conf" if protocol.is_grpc else ""),
        *(start_generated(site, kind, agent, tls=site_tls) for kind in ("caddy", "envoy")),
    ]
    for proxy in proxies:
        (address,) = {user.find_backend(other) for other in proxies * 2}
        backends.pop(address).stop()
        assert user.find_backend(proxy) in backends
    assert agent.status()["stale"] == []
    if not protocol.uses_tls:  # Caddy 2.6 never closes such a connection
        proxies[1].kill()
        proxies[1] = start_generated(site, "current-caddy", agent, tls=site_tls)
    (address,) = {user.find_backend(proxy) for proxy in proxies}
    drain(own_client, "web", address)
    wait_connections(own_client, "web", address, 0)  # no proxy keeps an idle one
    own_client.backends.set_state(address, "enabled")
    if protocol is not Protocol.HTTPS:
        return

    wait_until(
        lambda: any(item.gets_new_sessions for item in own_client.backends.list("web")[0].backends),
        "the check that follows the enable, which must still see the valid certificate",
    )
    (backend,) = backends.values()
    requests = len(backend.hosts)
    foreign = CertificateAuthority(tmp_path / "foreign", "foreign")
    for files in (foreign.files(NAME), ca.files("other.test")):
        backend.use_certificate(files)
        assert {user.get(proxy).status_code for proxy in proxies} <= {502, 503}
        assert len(backend.hosts) == requests
    agent.reload({"web": service | {"backends": [backend.address]}})
    wait_until(lambda: f"is not valid for {NAME}" in agent.process.log.read_text(), agent.process.log.read_text)
    agent.wait_status(ready=False, backends_up=0)


def test_grpc_calls_keep_their_backend_in_envoy_without_the_agent(site, client, tmp_path):
    backends = [GrpcBackend() for _ in range(3)]
    for backend in backends:
        site.callback(backend.stop)
    user = GrpcUser(site, ca := CertificateAuthority(tmp_path))
    service = {"backends": [backend.address for backend in backends], "protocol": "grpc"} | user.settings
    agent = site.start_agent(client.endpoints, {"web": service})
    proxy = start_generated(site, "envoy", agent, tls=ca.files("site").key.with_suffix(""))
    address = user.find_backend(proxy)
    agent.kill()
    assert {user.find_backend(proxy) for _ in range(6)} == {address}


def test_stale_files_are_reported_until_they_are_replaced(site, client):
    apps = site.start_apps(1)
    agent = site.start_agent(client.endpoints, web_service(apps, issued=True))
    proxies = {kind: start_generated(site, kind, agent) for kind in PROXIES}
    forged = {"Host": "agent", "X-Affinity-Config": "abc", "Range": "bytes=0-", "Connection": "Accept-Encoding"}
    for proxy in (*proxies.values(), site.start_proxy("caddy", agent, apps)):
        for headers in (forged, {"Host": "agent", "X-Affinity-Config": "abc"}):
            assert send(proxy.port, "/?config=abc", headers).status == 200
    assert agent.status()["stale"] == []

    agent.reload(web_service(apps))
    for kind, proxy in proxies.items():
        assert send(proxy.port, "/", {"Cookie": "sid=ann"}).status == 200
        problem = f"run `rocinante proxy config {kind}` again and reload {kind}"
        wait_until(lambda problem=problem: problem in send(agent.port, "/ready").text, agent.process.log.read_text)
    assert agent.status()["stale"] == ["web"]
    assert "rocinante_affinity_stale_services 1.0" in send(agent.port, "/metrics").text
    assert "has stale files for web" in agent.process.log.read_text()
    wait_until(lambda: any(problem in view.problem for view in client.cluster.agents()), "no report in the cluster")
    assert send(start_generated(site, "nginx", agent).port).status == 200
    agent.wait_status(ready=True, stale=[])

    agent.reload({"shop": web_service(apps)["web"]})
    assert send(proxies["envoy"].port).status == 200, "its fallback serves the request"
    assert "envoy requests the unknown service web" in send(agent.port, "/ready").text
