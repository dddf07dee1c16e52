"""One host for each kind of balancer. The agent is real, and its proxy or kernel is a model that outlives it."""

import asyncio
import json
from collections import Counter
from contextlib import contextmanager
from itertools import product
from unittest import mock

from rocinante.agents.balancer.runner import BalancerOptions, BalancerRunner
from rocinante.agents.haproxy.agent_check import AgentCheckServer
from rocinante.agents.services.config import load_services
from rocinante.agents.services.service_file import ServiceFile
from rocinante.agents.state_file import JsonStateFile
from rocinante.backends.records import CONNTRACK_AGENT, parse_backend_address
from rocinante.client.backends import tracker
from tests.sim.affinity.backends.host import ProxyHost
from tests.sim.affinity.backends.runtime import SimClient
from tests.sim.affinity.backends.servers import Condition
from tests.sim.affinity.process import sleep
from tests.support.gateway_plans import FakeHost

SERVICES = "web", "api"
TTL_S = 5
_CHECK = {"path": "/health", "drainStatus": 404, "timeout": "1s", "rise": 3}


class BalancerHost(ProxyHost):
    """All services have the same servers."""

    runs_checks = True
    has_proxy = True
    """Whether the proxy runs."""

    def configure(self, services, settings):
        self.services, self.settings = services, settings
        self.assignments = {}
        common = {"backends": list(map(str, self._world.servers)), "check": _CHECK, "ttl": f"{TTL_S}s"} | settings
        self._file.write_text(json.dumps({"services": {name: common | self._describe(name) for name in services}}))

    def _describe(self, service):
        return {}

    async def route(self, service, user):
        """Returns the server that gets a user's request, or None if the balancer rejects it."""
        targets, ending = self._get_plan(service)
        if self.assignments.get((service, user)) in (None, *ending):
            self.assignments[service, user] = targets[user % len(targets)] if targets else None
        return (address := self.assignments[service, user]) and self._world.find_server(address)

    def _get_plan(self, service):
        raise NotImplementedError

    @contextmanager
    def connect(self, service, server):
        connection = self.sockets.send_request(server)
        yield
        self.sockets.release(connection, is_reusable=False)

    def reboot(self):
        self.facts = self.facts._replace(namespace=f"boot of {self.name} at {self._scheduler.now}")


class AffinityHost(BalancerHost):
    def _describe(self, service):
        return {"header": "X-Affinity-Key"}

    async def route(self, service, user):
        reply = await asyncio.wrap_future(self.call_agent("route", {b"x-affinity-key": b"%d" % user}, service))
        return self._world.find_server(dict(reply.headers)["X-Affinity-Backend"]) if reply.status == 200 else None


class HaproxyHost(BalancerHost):
    """HAProxy's own check decides only while the agent does not run."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._down, self._weightless = set(), set()
        self._saved = self._file.with_name("servers")

    async def _run_agent(self):
        state, file = JsonStateFile(self._saved), ServiceFile(self._file, load_services, is_optional=True)
        agent = AgentCheckServer(SimClient(self.network), "127.0.0.1:35011", state, services_file=file)
        with mock.patch("asyncio.start_server", return_value=mock.Mock()):
            await agent.start()
        checks = asyncio.create_task(self._send_checks(agent))
        while not self.is_stopping:
            await agent.tick(SERVICES, is_replicating=True)
            await asyncio.sleep(0.5)
        await agent.stop()
        checks.cancel()

    async def _send_checks(self, agent):
        while self.has_proxy:
            for key in product(self.services, self._world.servers):
                service, server = key
                words = agent._respond("127.0.0.1", f"{service} {server} {service}/{server.ip} weight").split()
                for servers, enter, leave in (self._down, b"down", b"up"), (self._weightless, b"0%", b"100%"):
                    if enter in words:
                        servers.add(key)
                    elif leave in words:
                        servers.discard(key)
            await asyncio.sleep(0.5)

    def _get_plan(self, service):
        servers = self._world.servers
        passing = (item for item in servers if self.running.is_true or item.condition is Condition.HEALTHY)
        up = [item for item in passing if (service, item) not in self._down]
        targets = [item.address for item in up if (service, item) not in self._weightless]
        return targets, [item.address for item in servers if item not in up]

    def reboot(self):
        super().reboot()
        self._saved.unlink(missing_ok=True)


class PythonHost(BalancerHost):
    """The process is its own proxy."""

    runs_checks = False

    async def _run_agent(self):
        api = SimClient(self.network).backends
        addresses = list(map(str, self._world.servers))
        with mock.patch.multiple(tracker, register_exit_hook=mock.DEFAULT, atfork=mock.DEFAULT):
            options = {"counts_connections": True, "forget_after": self.settings.get("forgetAfter")}
            options |= {"check": self._check} if self.runs_checks else {}
            self._trackers = {name: api.track(name, addresses, **options) for name in self.services}
        while not self.is_stopping:
            await asyncio.sleep(0.5)
        for item in self._trackers.values():
            await asyncio.to_thread(item.close)

    def _get_plan(self, service):
        plan = self._trackers[service].get_plan()
        return plan.targets, plan.ending

    def connect(self, service, server):
        return self._trackers[service].connection(server.address)


class CheckingPythonHost(PythonHost):
    """Its check is a function, which has no `rise`, `drainStatus` or `moveAfter`."""

    runs_checks = True

    def _check(self, backend):
        condition = self._world.get_condition(self, self._world.find_server(str(backend)))
        if condition is Condition.REFUSING:
            raise ConnectionRefusedError
        if condition is Condition.UNREACHABLE:
            sleep(2)
        return condition is Condition.HEALTHY


class Kernel:
    """Implements `DataPlane`."""

    def __init__(self):
        self.rules = None
        self.flows = {name: Counter() for name in SERVICES}

    def explain_unsupported(self, config):
        return ""

    def has_rules(self):
        return self.rules is not None

    is_intact = has_rules

    def apply(self, plan):
        self.rules = plan

    def count_connections(self, plan):
        return {name: dict(self.flows[name]) for name in plan}

    def cut(self, plan):
        return sum(self.flows[name].pop(item, 0) for name in plan for item in plan[name].ending)


class KernelHost(BalancerHost):
    """A gateway or director."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._kernel = Kernel()

    def _describe(self, service):
        return {"protocol": "tcp", "listen": f"192.0.2.1:{80 + SERVICES.index(service)}"}

    async def _run_agent(self):
        options = BalancerOptions(self._file, CONNTRACK_AGENT, state_directory=self._state_directory)
        self._agent = BalancerRunner(
            self._kernel, FakeHost(), options, lambda: SimClient(self.network), self._scheduler.record_trace
        )
        self._agent._runtime.open()
        await self._agent._serve()

    def stop(self):
        self._loop.call_soon(self._agent._stopping.set)

    def reboot(self):
        super().reboot()
        self._kernel = Kernel()

    def _get_plan(self, service):
        plan = self._kernel.rules[service]
        return list(map(str, plan.targets)), map(str, plan.ending | plan.dead)

    @contextmanager
    def connect(self, service, server):
        flow = Counter([parse_backend_address(server.address)])
        self._kernel.flows[service] += flow
        yield
        self._kernel.flows[service] -= flow


KINDS = {"affinity": AffinityHost, "haproxy": HaproxyHost, "python": PythonHost, "kernel": KernelHost}
HOSTS = KINDS | {"checking-python": CheckingPythonHost}
