"""The IPVS data plane with a model of keepalived, which reads the generated configuration and the track files."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from rocinante.agents.balancer.data_plane import DataPlaneError
from rocinante.agents.balancer.serving import Outcome
from rocinante.agents.ipvs import constants, data_plane
from rocinante.agents.ipvs.constants import ForwardingMethod
from rocinante.agents.ipvs.data_plane import IpvsDataPlane
from rocinante.agents.ipvs.keepalived_config import render_config
from rocinante.agents.ipvs.kernel_state import IpvsKernel
from rocinante.agents.ipvs.server_counts import ServerCounter
from rocinante.agents.ipvs.server_plan import explain_unsupported
from rocinante.agents.ipvs.services import BalancerLink
from rocinante.agents.ipvs.track_files import TrackFiles
from rocinante.backends.flow_planner import Plan, ServicePlan
from rocinante.backends.settings import BackendConfig, BackendName, Protocol, ServiceConfig
from rocinante.errors import InvalidArgument
from rocinante.flows import Backend
from tests.support.ipvs_keepalived import format_kernel_services
from tests.support.ipvs_kernel import set_forwarding

A, B, C = (Backend(f"10.1.0.2{number}", 8080) for number in (1, 2, 3))
A6 = Backend("2001:db8:1::21", 8080)
VIP, OTHER_VIP, VIP6 = Backend("192.0.2.1", 80), Backend("192.0.2.3", 80), Backend("2001:db8::1", 80)


def describe(*backends: Backend, **settings: object) -> ServiceConfig:
    config = ServiceConfig("web", tuple(map(BackendConfig, backends)), protocol=Protocol.TCP, listen=(VIP,))
    return replace(config, **settings)


WEB = describe(A, B)
SERVING: Plan = {"web": ServicePlan(WEB, {A: 3, B: 1})}
DRAINING: Plan = {"web": ServicePlan(WEB, {B: 1}, kept=frozenset({A}))}
DEAD: Plan = {"web": ServicePlan(WEB, {B: 1}, kept=frozenset({A}), dead=frozenset({A}))}
DISABLED: Plan = {"web": ServicePlan(WEB, {B: 1}, ending=frozenset({A}))}


class Host:
    """A director whose keepalived reacts, and whose clock advances, while the data plane sleeps."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.kernel = IpvsKernel(directory)
        self.link = BalancerLink(has_shared_templates=True)
        self.plane = IpvsDataPlane(self.kernel, directory, self.link)
        self.entries: dict[str, tuple[int, int]] = {}
        self.held: dict[str, tuple[int, int]] = {}
        self.on_sleep: Callable[[], object] = list
        self.is_keepalived_stuck = False
        self.now_s = 0.0
        (directory / "net").mkdir()
        (directory / "sys/net/ipv4/vs").mkdir(parents=True)
        self.set_sysctl("expire_nodest_conn", 1)
        self.set_sysctl("expire_quiescent_template", 0)
        self.configure(WEB)

    def monotonic(self) -> float:
        return self.now_s

    def sleep(self, seconds: float) -> None:
        self.now_s += seconds
        if seconds:
            self.on_sleep()
        if not self.is_keepalived_stuck:
            (self.directory / "net/ip_vs").write_text(format_kernel_services(self.config, self.entries, self.held))

    def set_sysctl(self, name: str, value: int) -> None:
        (self.directory / "sys/net/ipv4/vs" / name).write_text(f"{value}\n")

    def configure(self, *services: ServiceConfig) -> None:
        self.config = render_config(services, self.directory, ForwardingMethod.NAT)
        self.sleep(0)

    def read_weights(self) -> dict[Backend, int]:
        self.sleep(0)
        return {Backend(key.address, key.port): load.weight for key, load in self.kernel.read_services().loads.items()}

    def count(self, plan: Plan, entries: tuple[int, int], after_s: float = 0) -> int:
        self.entries[A.host] = entries
        self.sleep(after_s)
        return self.plane.count_connections(plan)["web"].get(A, 0)


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    monkeypatch.setattr(data_plane, "time", host := Host(tmp_path))
    return host


def test_plans_set_weights_and_remove_ending_servers(host: Host) -> None:
    assert not host.plane.has_rules()
    for plan, weights in (
        (SERVING, {A: 3, B: 1}),
        (DRAINING, {A: 0, B: 1}),
        (DISABLED, {B: 1}),
        (SERVING, {A: 3, B: 1}),
    ):
        host.plane.apply(plan)
        assert host.plane.is_intact()
        assert host.read_weights() == weights
    assert host.plane.has_rules()


def test_loss_of_forwarding_is_noticed_after_the_plan_was_applied(host: Host) -> None:
    host.plane.apply(SERVING)
    for is_enabled, outcome in ((True, Outcome.PASSED), (False, Outcome.FAILED)):
        set_forwarding(host.directory, is_enabled=is_enabled)
        assert host.plane.is_intact()
        assert host.plane.forwarding.outcome is outcome


def test_frontend_uses_backends_of_its_family(host: Host) -> None:
    config = describe(A, A6, listen=(VIP, VIP6))
    host.configure(config)
    host.plane.apply({"web": ServicePlan(config, {A: 2, A6: 4})})
    loads = host.kernel.read_services().loads
    assert [(key.service[1], key.address, load.weight) for key, load in loads.items()] == [
        (VIP.address, A.address, 2),
        (VIP6.address, A6.address, 4),
    ]


@pytest.mark.parametrize(
    ("plan", "difference"),
    [(DRAINING, "has the weight 3 instead of 0"), (DISABLED, "has not been removed"), (DEAD, "has not been removed")],
    ids=["drain", "disable", "death"],
)
def test_plan_fails_until_kernel_shows_it(host: Host, plan: Plan, difference: str) -> None:
    host.plane.apply(SERVING)
    host.is_keepalived_stuck = True
    started_s = host.now_s
    for _ in range(2):
        with pytest.raises(DataPlaneError, match=f"the real server {A} of web {difference}.*agent ipvs config"):
            host.plane.apply(plan)
    assert host.now_s - started_s == pytest.approx(constants.KEEPALIVED_WAIT_S, abs=0.1), "a retry does not wait"
    assert not host.plane.is_intact()
    host.is_keepalived_stuck = False
    host.sleep(0)
    assert host.plane.is_intact()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("configured", "difference"),
    [
        (describe(A), f"the real server {B} of web is missing"),
        (describe(B), f"the real server {A} of web is missing"),
        (describe(A, B, C), f"the real server {C} of web has the weight 1 instead of 0"),
        (describe(A, B, listen=(OTHER_VIP,)), f"tcp {VIP} of web is missing"),
        (describe(A, B, ttl_s=60), f"tcp {VIP} of web has the persistence timeout 60 s instead of 3600 s"),
    ],
    ids=["target", "drained", "extra", "service", "persistence"],
)
def test_other_keepalived_configuration_is_a_problem(host: Host, configured: ServiceConfig, difference: str) -> None:
    host.configure(configured)
    with pytest.raises(DataPlaneError, match=difference):
        host.plane.apply(DRAINING)
    host.configure(WEB)
    host.plane.apply(DRAINING)


def test_unrelated_services_and_guests_are_no_problem(host: Host) -> None:
    host.configure(WEB, describe(C, listen=(OTHER_VIP,)))
    host.plane.apply({"web": ServicePlan(WEB, {A: 1, B: 1}, ending=frozenset({C}))})
    assert host.read_weights() == {A: 1, B: 1, C: 1}
    assert len(TrackFiles(host.directory).list_stems()) == 2


@pytest.mark.parametrize(("name", "value"), [("expire_nodest_conn", 1), ("expire_quiescent_template", 0)])
def test_wrong_sysctl_is_a_problem(host: Host, name: str, value: int) -> None:
    host.plane.apply(SERVING)
    host.set_sysctl(name, 1 - value)
    assert not host.plane.is_intact()
    with pytest.raises(DataPlaneError, match=f"run `sysctl net.ipv4.vs.{name}={value}`"):
        host.plane.apply(SERVING)


def test_backend_that_left_file_gets_no_connections_before_reload(host: Host) -> None:
    forgotten = ServicePlan(describe(B), {B: 1})
    host.plane.apply(SERVING)
    host.plane.apply({"web": forgotten})
    assert host.read_weights() == {A: 0, B: 1}
    host.plane.apply({"web": replace(forgotten, ending=frozenset({A}))})
    host.plane.apply({"web": forgotten})
    assert host.read_weights() == {B: 1}


def test_former_frontend_is_counted_and_cut(host: Host) -> None:
    host.plane.apply(SERVING)
    moved = describe(A, B, listen=(OTHER_VIP,))
    host.configure(WEB, moved)
    service = ServicePlan(moved, {A: 1, B: 1}, former_frontends=WEB.frontends)
    host.plane.apply({"web": service})
    assert [load.weight for load in host.kernel.read_services().loads.values()] == [0, 0, 1, 1]
    assert host.count({"web": service}, (2, 0)) == 4
    host.plane.apply({"web": replace(service, targets={B: 1}, ending=frozenset({A}))})
    assert A not in host.read_weights()


def test_new_target_is_written_before_last_one_is_drained(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    host.plane.apply({"web": ServicePlan(WEB, {A: 1}, ending=frozenset({B}))})
    write_value = TrackFiles._write_value

    def write_and_check(files: TrackFiles, name: str, value: int) -> bool:
        has_changed = write_value(files, name, value)
        assert any(host.read_weights().values())
        return has_changed

    monkeypatch.setattr(TrackFiles, "_write_value", write_and_check)
    host.plane.apply(DISABLED)


def test_unwritable_track_file_is_a_problem(host: Host) -> None:
    host.plane.apply(SERVING)
    for file in list((host.directory / "keepalived").iterdir()):
        file.with_name(f".{file.name}").mkdir()
    with pytest.raises(DataPlaneError, match=r"cannot write the track files in .*: Is a directory"):
        host.plane.apply(DISABLED)


def test_ending_servers_reach_the_table_and_their_connections_count_as_cut(host: Host) -> None:
    host.plane.apply(SERVING)
    host.count(SERVING, (2, 7))
    host.plane.apply(DISABLED)
    assert [(server.address, server.port) for server in host.link.ending] == [(A.address, A.port)]
    assert host.plane.cut(DISABLED) == 2
    assert host.plane.cut(DISABLED) == 0
    host.plane.apply(DRAINING)
    assert not host.link.ending


@pytest.mark.parametrize(("protocol", "ending", "dead"), [(Protocol.TCP, {A}, {C}), (Protocol.UDP, {A, C}, set())])
def test_table_learns_which_servers_are_disabled_or_dead(
    host: Host, protocol: Protocol, ending: set[Backend], dead: set[Backend]
) -> None:
    host.configure(config := describe(A, B, protocol=protocol))
    host.plane.apply({"web": ServicePlan(config, {B: 1}, frozenset({C}), frozenset({A}), dead=frozenset({C}))})
    for servers, expected in ((host.link.commanded, {A}), (host.link.ending, ending), (host.link.dead, dead)):
        assert {Backend(server.address, server.port) for server in servers} == expected


@pytest.mark.parametrize("entries", [(2, 0), (0, 2)], ids=["established", "half closed"])
def test_dead_server_leaves_its_frontend_when_its_connections_are_held(host: Host, entries: tuple[int, int]) -> None:
    host.plane.apply(SERVING)
    host.count(SERVING, entries)
    held_s = host.now_s + 3

    def run_agent() -> None:
        if host.now_s < held_s:
            assert host.read_weights() == {A: 0, B: 1}
        else:
            host.entries[A.host], host.held[A.host] = (0, 1), entries
            host.link.held = host.link.dead

    host.on_sleep = run_agent
    host.plane.apply(DEAD)
    assert host.now_s == pytest.approx(held_s, abs=0.1)
    assert host.read_weights() == {B: 1}
    assert host.plane.cut(DEAD) == 0


def test_dead_server_is_removed_although_it_keeps_accepting_connections(host: Host) -> None:
    host.plane.apply(SERVING)
    host.count(SERVING, (1, 0))
    host.link.held = frozenset(host.kernel.read_services().loads)
    started_s = host.now_s
    host.plane.apply(DEAD)
    assert host.now_s - started_s == pytest.approx(constants.HOLD_WAIT_S, abs=0.1)
    assert host.read_weights() == {B: 1}


def test_retry_does_not_wait_for_connections_again(host: Host) -> None:
    host.plane.apply(SERVING)
    host.count(SERVING, (1, 0))
    host.is_keepalived_stuck = True
    for _ in range(2):
        started_s = host.now_s
        with pytest.raises(DataPlaneError, match="has not been removed"):
            host.plane.apply(DEAD)
    assert host.now_s == started_s


def test_held_connections_count_until_their_server_is_disabled(host: Host) -> None:
    host.held[A.host] = 2, 0
    host.plane.apply(DEAD)
    assert host.count(DEAD, (0, 0)) == 2
    host.is_keepalived_stuck = True
    with pytest.raises(DataPlaneError, match="has not been removed from its holding service"):
        host.plane.apply(DISABLED)
    assert host.plane.cut(DISABLED) == 2
    host.is_keepalived_stuck = False
    assert host.count(DISABLED, (0, 0)) == 0
    host.plane.apply(DRAINING)
    assert host.count(DRAINING, (1, 0)) == 3


def test_holding_service_without_ports_belongs_to_its_frontend(host: Host) -> None:
    config = describe(Backend(A.host, VIP.port))
    host.config = render_config([config], host.directory, ForwardingMethod.DR)
    host.plane.apply({"web": ServicePlan(config, {Backend(A.host, VIP.port): 1})})
    services = host.kernel.read_services()
    assert services.holding_loads == services.loads != {}


def test_missing_holding_service_is_reported_and_delays_no_failover(host: Host) -> None:
    host.config = host.config.partition("# Holds")[0]
    host.plane.apply(SERVING)
    assert "keepalived lacks a holding service" in host.link.problem
    host.count(SERVING, (1, 0))
    host.plane.apply(DEAD)
    assert host.now_s < 1
    assert host.read_weights() == {B: 1}
    host.configure(WEB)
    assert host.plane.is_intact()
    assert not host.link.problem


@pytest.mark.parametrize(("protocol", "expected"), [(Protocol.TCP, 2), (Protocol.UDP, 9)])
def test_count_has_udp_flows_but_no_closed_connections(host: Host, protocol: Protocol, expected: int) -> None:
    config = describe(A, B, protocol=protocol)
    host.configure(config)
    host.plane.apply(plan := {"web": replace(DRAINING["web"], config=config)})
    assert host.count(plan, (2, 7)) == expected


def test_drained_server_is_in_use_until_templates_are_reported(host: Host) -> None:
    host.plane.apply(DRAINING)
    counter = ServerCounter()

    def count(inactive: int, now_s: float) -> int:
        host.count(DRAINING, (0, inactive))
        return counter.count(DRAINING, host.kernel.read_services(), now_s)["web"].get(A, 0)

    assert [count(5, 0), count(4, 3.9), count(4, 4)] == [1, 1, 0]
    assert [count(5, 10), count(5, 13.9), count(5, 14)] == [1, 1, 0]
    assert [count(6, 20), count(0, 21)] == [1, 0]


def test_second_drain_waits_for_templates_again(host: Host) -> None:
    for _ in range(2):
        host.plane.apply(SERVING)
        assert host.count(SERVING, (0, 5)) == 0
        host.plane.apply(DRAINING)
        assert host.count(DRAINING, (0, 5)) == 1
        assert host.count(DRAINING, (0, 5), after_s=5) == 0


def test_count_is_unknown_while_cluster_lacks_templates(host: Host) -> None:
    host.plane.apply(DRAINING)
    host.link.has_shared_templates = False
    with pytest.raises(DataPlaneError, match="may lack some of this director's persistence entries"):
        host.plane.count_connections(DRAINING)


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ({"extra_ports": (4500,)}, "extraPorts"),
        ({"backends": (BackendConfig(A), BackendConfig(BackendName("app.test", 80)))}, "host names"),
        ({"ttl_s": 31 * 86_400 + 1}, "31 days"),
    ],
    ids=["ports", "names", "ttl"],
)
def test_settings_that_ipvs_cannot_honor_are_refused(settings: dict[str, object], cause: str) -> None:
    assert explain_unsupported(WEB) == ""
    assert cause in explain_unsupported(replace(WEB, **settings))


def test_config_refuses_what_keepalived_would_misread() -> None:
    assert "lvs_method DR" in render_config([describe(Backend(A.host, 80))], Path("/state"), ForwardingMethod.DR)
    with pytest.raises(InvalidArgument, match=f"--method: dr cannot change the port.*{A}"):
        render_config([WEB], Path("/state"), ForwardingMethod.DR)
    for path in ("state", "/two words"):
        with pytest.raises(InvalidArgument, match="--state-dir"):
            render_config([WEB], Path(path), ForwardingMethod.NAT)


def test_temporary_file_of_killed_agent_is_not_a_server(tmp_path: Path) -> None:
    files = TrackFiles(tmp_path)
    files.directory.mkdir()
    for name in ("a.weight", ".b.weight"):
        (files.directory / name).touch()
    assert files.list_stems() == {"a"}
