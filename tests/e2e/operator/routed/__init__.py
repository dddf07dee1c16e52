"""Operator scenario for the two routed datacenters of tests/e2e/layer4/routed_lab.py, with real kernels and BIRD.

The clients and backends are behind NAT and firewalls, and have a delay (tests/e2e/layer4/surroundings.py).

faults.py injects faults that overlap and heal, and records them in an `OutageLog`. paths.py reads from the routers
where each flow goes. From those two, guarantees.py derives which flows must survive. deployment.py compares that with
what the clients see:

1. **No harm.** A flow whose gateways, path and backend stayed healthy is never interrupted, unless an operator cut it.
   A full backend counts as healthy, and an idle TCP connection outlasts any outage of its path.
2. **Survival.** A replicated flow survives a move to any gateway that reported ready.
3. **Service.** New flows work within `SERVICE_S` if a gateway that can serve reaches a usable backend.
4. **Recovery.** After the faults end, every gateway has every flow, nothing stale remains, and drains end."""
