"""The random scenario: a fleet of mixed balancers with two services, which changes twice."""

from tests.sim.affinity.balancers.changes import CHANGES, Change
from tests.sim.affinity.balancers.hosts import KINDS, SERVICES
from tests.sim.affinity.balancers.lab import Lab


async def _play(lab):
    rng = lab.rng
    settings = rng.choice(({}, {"forgetAfter": "65s"}))
    for _ in range(2):
        await lab.add_host(rng.choice(list(KINDS)), SERVICES, **settings)
    for name in rng.sample(CHANGES, 2):
        hosts = [host for host in lab.world.hosts[1:] if host.running.is_true and host.services == SERVICES]
        host = rng.choice(hosts) if hosts else await lab.add_host(rng.choice(list(KINDS)), SERVICES, **settings)
        change = Change(lab, host, rng.choice(SERVICES), rng.choice(lab.servers), crashes=rng.random() < 0.5)
        lab.world.note(f"{name} of {host.kind}", change[1:])
        await getattr(change, name)()


def run(seed, *, verbose=False):
    """Runs the scenario of one seed. Raises `SimulationFailure` if an invariant is violated."""
    return Lab(seed, _play, verbose=verbose).run()
