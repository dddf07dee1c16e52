"""A fault that must not start a second history: after a power failure, a majority starts with empty disks.

The disks were not mounted, so the data returns when the fault ends. In the meantime, the nodes may also have an edited
member list, which omits members or adds nodes that have never run. The list always has a node with data, because
otherwise it would describe a separate cluster."""

from dataclasses import replace

from tests.sim.cluster.disk import SimStorage
from tests.sim.cluster.faults import FaultGroup
from tests.sim.cluster.host import Host


class EmptyDiskFaults(FaultGroup):
    def start_majority_without_data(self) -> None:
        cluster, random = self._cluster, self._random
        config = cluster.oracle.membership.config
        voters = [host for host in cluster.hosts if host.id in config.voters]
        survivors = [host for host in voters if host.storage.files.is_durable(cluster.bootstrap_index + 1)]
        if len(voters) < 2 or not survivors or config.joint or cluster.pending_changes():
            return
        if not cluster.member_operator.is_settled() or any(host.storage.lacks_data for host in voters):
            return
        survivor = random.choice(survivors)
        others = [host for host in voters if host is not survivor]
        emptied = random.sample(others, random.randint((len(voters) + 1) // 2, len(others)))
        listed = voters if random.random() < 0.5 else [survivor, *emptied]
        controllers = [host.node_config for host in listed]
        if random.random() < 0.2:
            controllers.append(cluster.make_node_config(99))
        for host in cluster.hosts:
            if host.up:
                host.crash()
            self._fault_schedule.schedule_fault_end(0.0, 1.0, host.restart)
        originals = {host: (host.storage, host.shutdown_state, host.config, host.join) for host in emptied}
        for host in emptied:
            host.storage, host.shutdown_state, host.join = SimStorage(self._scheduler), None, False
            host.config = replace(host.config, controllers=tuple(controllers))
        self._scheduler.count("majorities that started with empty disks")

        def mount_disks() -> None:
            for host, original in originals.items():
                self._check_not_voting(host)
                if host.up:
                    host.crash()
                host.storage, host.shutdown_state, host.config, host.join = original
                self._fault_schedule.schedule_fault_end(0.0, 1.0, host.restart)

        self._fault_schedule.schedule_fault_end(2.0, 6.0, mount_disks)

    def _check_not_voting(self, host: Host) -> None:
        if host.up and not host.node.replica.recovery.active:
            self._cluster.oracle.fail(f"{host.name} votes without data, although a listed node has the cluster's")
