"""One table of guarantees for every form in the manual. The same site with the proxy's own cookie is the control."""

import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from rocinante.cli.main import run
from rocinante.client import Client
from tests.differential.proxies import rules
from tests.differential.proxies.advice import check_advice
from tests.differential.proxies.backend import HEALTH_PATH, Reply
from tests.differential.proxies.client import ClientRequest
from tests.differential.proxies.forms import LIMITED, Form, FormLab, Mode, User
from tests.differential.proxies.scenarios import crash
from tests.integration.agents.affinity.generated import find_current, needs_proxies
from tests.integration.agents.affinity.harness import Site
from tests.support.cluster import Cluster
from tests.support.polling import TIMEOUT_S, wait_until
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, needs_proxies, requires("haproxy")]

COMMON = (Mode.CONTROL, Mode.AGENT, Mode.FALLBACK)
FORMS = [
    *(
        Form(name, mode)
        for name in ("nginx", "current-nginx")
        for mode in (*COMMON, Mode.LEASE, Mode.HANDOVER, *LIMITED)
    ),
    *(Form(name, mode) for name in ("caddy", "current-caddy") for mode in (*COMMON, Mode.HANDOVER)),
    *(Form("envoy", mode) for mode in (*COMMON, Mode.LEASE, Mode.HANDOVER, Mode.LIMITED_AGENT)),
    *(Form("haproxy", mode) for mode in (*COMMON, Mode.HANDOVER)),
]
CURRENT_IN_CI = [Form("current-caddy", Mode.FALLBACK)]
"""The other forms with current releases run in `make proxy-guarantees`."""
PROXIES = ("nginx", "caddy", "envoy")
"""The proxies that use the affinity agent and its cookie."""
USERS_MAX = 200
"""A backend that gets a quarter of the users is missed once in 10**24 runs."""


def each_form(*modes, where=lambda form: True):
    forms = [form for form in FORMS if (not modes or form.mode in modes) and where(form)]
    marks = {
        form: [pytest.mark.extended] * (form.program != form.proxy and form not in CURRENT_IN_CI) for form in forms
    }
    return pytest.mark.parametrize("form", [pytest.param(form, marks=marks[form]) for form in forms], ids=str)


@pytest.fixture(scope="module")
def shared_lab(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("cluster"), 1) as cluster, Site(tmp_path_factory.mktemp("site")) as site:
        cluster.start()
        lab = FormLab(site, cluster.endpoints())
        yield lab


@pytest.fixture
def lab(shared_lab):
    shared_lab.application.replies.clear()
    return shared_lab


@pytest.fixture
def own_lab(tmp_path):
    """A lab that the test may damage. Its agent finds a busy backend dead within a second."""
    with Cluster(tmp_path / "cluster", 1) as cluster, Site(tmp_path) as site:
        cluster.start()
        yield FormLab(
            site, cluster.endpoints(), {"path": HEALTH_PATH, "interval": "0.1s", "timeout": "0.4s", "fall": 2}
        )


def list_users(lab, form):
    """Yields a user without cookies, and one who is logged in. Each is new, so that a lease is recent."""
    yield User(lab)
    (user := User(lab)).log_in(form)
    yield user


def log_in_everywhere(lab, form):
    """Returns a user of each backend, by its address."""
    users = {}
    for _ in range(USERS_MAX):
        user = User(lab)
        users[user.send(form, "/login").request.backend] = user
        if users.keys() == {backend.address for backend in lab.backends}:
            return users
    raise AssertionError(f"new users reach only {list(users)}")


# --- the site's rules


@each_form()
def test_refused_request_stays_refused(lab, form):
    User(lab).send(form, "/preaccess")  # uses up nginx's limit of one request per minute
    for user in list_users(lab, form):
        cookies = dict(user.cookies)
        for request, status in rules.REFUSALS[form.proxy]:
            user.cookies = dict(cookies)
            exchange = user.send(form, request)
            if request.target == "/preaccess" and exchange.status == 200:  # that minute has passed
                exchange = user.send(form, request)
            is_502 = form.program == "caddy" and status == 413  # also without Rocinante
            assert exchange.status in (status, 502 if is_502 else status), request.target
            assert not exchange.received, request.target


@each_form()
def test_security_headers_stay(lab, form):
    lab.application.replies["/later"] = Reply(headers=[("X-Powered-By", "PHP")])
    for user in list_users(lab, form):
        exchange = user.send(form, ClientRequest("/later", headers=[("X-Internal", "forged")]))
        assert exchange.header("X-Frame-Options") == "DENY"
        assert exchange.header("X-Powered-By") is None
        assert exchange.request.header("X-Internal") is None
        assert not [name for name, _ in exchange.headers if name.lower().startswith(("x-affinity", "x-pad"))]


@each_form()
def test_client_cannot_choose_an_unlisted_backend(lab, form):
    names = "X-Affinity-Backend", "X-Affinity-Fallback", "X-Envoy-Original-Dst-Host"
    request = ClientRequest(headers=[(name, lab.unlisted.address) for name in names])
    for user in *list_users(lab, form), User(lab, lab.unlisted):
        assert user.send(form, request).request.backend != lab.unlisted.address


@each_form(Mode.AGENT, Mode.FALLBACK)
def test_response_with_the_route_cookie_is_private(lab, form):
    exchange = User(lab).send(form)
    assert exchange.cookies
    assert "private" in exchange.header("Cache-Control")


@each_form()
def test_rewritten_query_reaches_the_backend(lab, form):
    for user in list_users(lab, form):
        assert user.send(form, rules.REWRITE[0]).request.target == rules.REWRITE[1]


def check_other_routes(user, form):
    for path, cache_control in ("/logo.txt", None), ("/other/public", "public"):
        exchange = user.send(form, path, rules.FILES_HOST)
        assert (exchange.status, exchange.header("Cache-Control")) == (200, cache_control), path
        assert not exchange.cookies
        assert not exchange.received


@each_form()
def test_other_routes_are_unchanged(lab, form):
    for user in list_users(lab, form):
        check_other_routes(user, form)


@each_form(Mode.AGENT)
def test_other_routes_work_if_all_backends_are_disabled(own_lab, form):
    with Client(own_lab.endpoints) as client:
        for backend in own_lab.backends:
            client.backends.set_state(backend.address, "disabled", service="web", force=True)
    wait_until(lambda: User(own_lab).send(form).status in (502, 503))
    check_other_routes(User(own_lab), form)


@each_form(*LIMITED)
def test_limit_applies_to_each_location(lab, form):
    for path in "/", "/short":
        exchange = User(lab).send(form, ClientRequest(path, headers=[("X-User", "greedy")]))
        assert exchange.status == 429
        assert not exchange.received


@each_form(*LIMITED, where=lambda form: form.program == "nginx")
def test_limiter_passes_a_probe_without_a_host(lab, form):
    request = ClientRequest(version="HTTP/1.0")
    assert User(lab).send(form, request, host="").request.header("Host") == "localhost"


# --- repetitions and timeouts


@each_form()
def test_post_arrives_once(lab, form):
    lab.application.replies["/crash"] = Reply(before=crash)
    headers = [("X-Envoy-Retry-On", "5xx,reset"), ("X-Envoy-Max-Retries", "3")]
    for body, is_chunked in (b"", False), (b"order", False), (bytes(200_000), False), (b"order", True):
        for user in list_users(lab, form):
            exchange = user.send(form, ClientRequest("/crash", "POST", headers, body, is_chunked))
            assert exchange.status in (502, 503)
            received = [request.body for request in exchange.received]
            # Caddy alone sometimes fails a POST without sending it, right after a backend has crashed.
            assert received == [body] or (not received and (form.proxy, form.mode) == ("caddy", Mode.CONTROL))


@each_form()
def test_timeout_of_the_site_applies(lab, form):
    is_done = threading.Event()
    lab.application.replies["/short"] = Reply(before=lambda: is_done.wait(2 * TIMEOUT_S))
    try:
        for user in list_users(lab, form):
            request = ClientRequest("/short", "POST", body=b"order", awaits_backend=True)
            exchange = user.send(form, request, rules.SHORT_HOST)
            is_502 = form.proxy == "nginx" and form.mode in LIMITED  # as the manual says
            assert exchange.status in (504, 502 if is_502 else 504)
            assert len(exchange.received) == 1
    finally:
        is_done.set()


@each_form(Mode.CONTROL, Mode.LIMITER, where=lambda form: form.proxy == "nginx")
def test_timeout_leads_to_the_next_backend(lab, form):
    is_done = threading.Event()
    lab.application.replies["/short"] = Reply(before=lambda: is_done.wait(2 * TIMEOUT_S))
    try:
        User(lab).send(form, "/short")
        wait_until(lambda: len({request.backend for request in lab.application.requests}) == len(lab.backends))
    finally:
        is_done.set()


# --- sessions and balancing


@each_form()
def test_users_are_spread_and_keep_their_backend(lab, form):
    lab.application.replies["/missing"] = Reply(404)
    for backend, user in log_in_everywhere(lab, form).items():
        for request in "/", "/missing", ClientRequest("/form", "POST", body=b"a=1"), "/":
            assert user.send(form, request).request.backend == backend


@each_form()
def test_cookies_can_be_in_two_headers(lab, form):
    for backend, user in log_in_everywhere(lab, form).items():
        request = ClientRequest(headers=[("Cookie", "theme=dark")])
        assert [user.send(form, request).request.backend for _ in range(2)] == [backend] * 2
        assert "route" not in user.send(form, request).cookies, "the user counts as new"


@each_form(Mode.CONTROL, Mode.AGENT)
def test_users_stay_on_a_busy_backend(own_lab, form):
    busy = own_lab.backends[0]
    user = log_in_everywhere(own_lab, form)[busy.address]
    with ThreadPoolExecutor(1) as pool, busy.be_busy(checks=8 if form.proxy == "haproxy" else 4):  # it checks too
        own_lab.application.requests.clear()
        waiting = pool.submit(user.send, form)
        wait_until(lambda: own_lab.application.requests)
    assert waiting.result().request.backend == user.send(form).request.backend == busy.address


@each_form(Mode.CONTROL, Mode.AGENT, Mode.HANDOVER)
def test_dead_backends_fail_no_request_without_the_agent(own_lab, form):
    users = log_in_everywhere(own_lab, form)
    for agent in own_lab.agent, *own_lab.haproxy_agents:
        agent.kill()
    own_lab.agent.held_sockets[0].close()
    *dead, alive = own_lab.backends
    for backend in dead:
        backend.stop()
    for user in *users.values(), *(User(own_lab) for _ in range(12)):
        request = user.send(form, rules.REWRITE[0]).request
        assert (request.backend, request.target) == (alive.address, rules.REWRITE[1])
    for backend in dead:
        backend.start()
    if form.program != "nginx" or form.mode is not Mode.CONTROL:  # ip_hash moves its users back
        assert {user.send(form).request.backend for user in users.values()} == {alive.address}


@each_form(Mode.HANDOVER, Mode.LIMITER)
def test_balancing_method_of_the_site_applies(lab, form):
    for backend, user in log_in_everywhere(lab, form._replace(mode=Mode.CONTROL)).items():
        assert user.send(form).request.backend == backend


@each_form(Mode.FALLBACK, Mode.HANDOVER, Mode.LIMITED_AGENT)
def test_users_keep_their_backend_between_forms(lab, form):
    forms = form, form._replace(mode=Mode.AGENT)
    for first, second in forms, forms[::-1]:
        for backend, user in log_in_everywhere(lab, first).items():
            assert [user.send(other).request.backend for other in (second, first, second)] == [backend] * 3


@pytest.mark.parametrize("proxy", PROXIES)
def test_files_of_the_previous_release_work_with_this_agent(lab, proxy):
    forms = Form(proxy, Mode.RELEASED), Form(proxy, Mode.RELEASED_FALLBACK), Form(proxy, Mode.AGENT)
    users = log_in_everywhere(lab, forms[0]) | {lab.remote.address: User(lab, lab.remote)}
    for backend, user in users.items():
        assert [user.send(form).request.backend for form in forms] == [backend] * 3
    assert not lab.agent.status()["stale"]


# --- the fallback


@each_form(Mode.FALLBACK, where=lambda form: form.proxy in PROXIES)
def test_fallback_follows_a_cookie_to_any_listed_backend(lab, form):
    for backend in lab.remote, lab.newer:
        exchange = User(lab, backend).send(form)
        assert exchange.request.backend == backend.address
        assert not exchange.cookies


@each_form(Mode.FALLBACK, where=lambda form: form.proxy in PROXIES)
def test_fallback_keeps_an_unknown_cookie_and_gives_it_one_backend(lab, form):
    user = User(lab, lab.unlisted)
    exchanges = [user.send(form) for _ in range(12)]
    assert not any(exchange.cookies for exchange in exchanges)
    assert len({exchange.request.backend for exchange in exchanges}) == 1


@pytest.mark.parametrize("proxy", PROXIES)
def test_fallback_ignores_a_directory_that_knows_no_backend_of_its_file(lab, proxy):
    exchange = User(lab).send(Form(proxy, Mode.OUTDATED))
    assert exchange.request.backend == lab.newer.address


def test_envoy_falls_back_without_repeating_its_call(lab):
    lab.dead_agent.requests.clear()
    assert User(lab).send(Form("envoy", Mode.FALLBACK)).status == 200
    assert len(lab.dead_agent.requests) <= 1


# --- the handover


@each_form(Mode.HANDOVER, where=lambda form: form.proxy == "nginx")
def test_location_with_the_old_upstream_replaces_no_cookie(lab, form):
    lab.application.replies["/old/favicon.ico"] = Reply(404)
    user = User(lab)
    own = user.send(form._replace(mode=Mode.CONTROL)).request.backend
    user.cookies = User(lab, next(backend for backend in lab.backends if backend.address != own)).cookies
    assert user.send(form, "/old/favicon.ico").cookies.keys() <= {"own"}
    assert User(lab).send(form, "/old/favicon.ico").cookies.keys() - {"own"}


def test_log_of_the_manual_finds_the_clients_without_cookies(lab):
    form = Form("nginx", Mode.HANDOVER)
    browser, program = User(lab), User(lab)
    for _ in range(3):
        browser.send(form)
        program.send(form)
        program.cookies.clear()
    log = lab.deploy(form).directory / "no-cookie.log"

    def count_lines(user):
        return sum(line.startswith(f"{user.address} ") for line in log.read_text().splitlines())

    wait_until(lambda: count_lines(program) == 3)
    assert count_lines(browser) == 1


# --- `rocinante proxy check`


@pytest.mark.parametrize("is_handover", [False, True], ids=["agent", "handover"])
def test_users_can_log_in_after_all_advice_is_applied(lab, capsys, is_handover):
    check_advice(lab, capsys, is_handover=is_handover)


@each_form(Mode.AGENT, Mode.HANDOVER, where=lambda form: form.program == "caddy")
def test_check_accepts_the_caddy_sites_of_the_manual(lab, form, capsys):
    assert check_caddy(lab, form, lambda text: text) == 0, capsys.readouterr().err


@each_form(Mode.FALLBACK, where=lambda form: form.proxy == "caddy")
def test_check_finds_caddy_rules_that_never_apply_and_a_missing_handler(lab, capsys, form):
    def edit(text):
        return text.replace("    import routes\n", "import routes\nabort /secret\n", 1).replace(
            "import rocinante_web:recover", "", 1
        )

    assert check_caddy(lab, form, edit) == 2
    problems = capsys.readouterr().err
    assert "/secret" in problems
    assert "rocinante_web:recover" in problems


@each_form(Mode.FALLBACK, where=lambda form: form.proxy == "caddy")
def test_check_finds_a_caddy_error_page_that_runs_before_the_retry(lab, capsys, form):
    def is_found(place, lines):
        status = check_caddy(lab, form, lambda text: text.replace(place, f"{lines}\n{place}", 1))
        assert ("an error page runs before" in capsys.readouterr().err) == bool(status)
        return bool(status)

    page = "rewrite * /error.html\nfile_server"
    start = "        route {\n            import rocinante_web:recover"
    assert not is_found("# Your error page", page)
    assert is_found(start, page)
    for status in 404, 502:
        lines = f"@page expression `{{http.error.status_code}} == {status}`\nhandle @page {{\nrespond sorry\n}}"
        assert is_found(start, lines) == (status == 502)
    if form.program != "caddy":  # Caddy 2.6 has only one handle_errors
        for statuses in "4xx", "5xx", "500 502":
            lines = f"handle_errors {statuses} {{\nrespond sorry\n}}"
            assert is_found("    handle_errors {", lines) == (statuses != "4xx")


@each_form(Mode.FALLBACK, where=lambda form: form.proxy == "caddy")
def test_check_finds_a_caddy_site_that_ignores_the_chosen_backend(lab, capsys, form):
    line, old = "import rocinante_web:backend", "to 10.0.0.5:8000"
    for replacement, problem in (old, f"add `{line}`"), (f"{old}\n{line}", "remove the other backends"):
        assert check_caddy(lab, form, lambda text, new=replacement: text.replace(line, new)) == 2
        assert problem in capsys.readouterr().err


@each_form(Mode.FALLBACK, where=lambda form: form.proxy == "caddy")
def test_check_finds_a_caddy_site_that_chooses_no_backend(lab, capsys, form):
    assert check_caddy(lab, form, lambda text: text.replace("import rocinante_web:choose", "")) == 2
    for problem in capsys.readouterr().err.splitlines():  # one for each site
        assert "add `import rocinante_web:choose`" in problem


@each_form(Mode.FALLBACK, where=lambda form: form.proxy == "caddy")
def test_check_finds_outdated_caddy_snippets(lab, capsys, form, tmp_path):
    (file := tmp_path / "services.yaml").write_text("services: {web: {backends: ['10.0.0.5:80']}}")
    assert check_caddy(lab, form, lambda text: text, f"--services={file}") == 2
    assert "the snippets of web are outdated" in capsys.readouterr().err


def check_caddy(lab, form, edit, *options):
    directory = lab.deploy(form).directory
    (directory / "edited").write_text(edit((directory / "Caddyfile").read_text()))
    program = "caddy" if form.program == "caddy" else find_current("caddy")
    command = program, "adapt", "--adapter=caddyfile", f"--config={directory}/edited"
    (directory / "adapted").write_bytes(subprocess.check_output(command, stderr=subprocess.DEVNULL))
    return run(["proxy", "check", f"--services={directory}/services.yaml", f"--caddy={directory}/adapted", *options])
