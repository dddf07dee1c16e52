"""Flow affinity (`client.flows.affinity()`): assigns each flow to one backend, consistently across all load balancers.

`affinity.py` is the public API, and `agent_affinity.py` extends it for the agent. Each flow in use is in one of the
states of `states.py`, and `transitions.py` makes all decisions about them. `table.py` holds the flows and their queues.
The two loops in `workers.py` send the requests, and `view.py` follows the cluster's changes. `reconciler.py` turns what
both receive into events. `holder.py` spares an affinity without a mirror the releases of other flows.

The table and the workers read only injected clocks, and wait only through `blocking_primitives`, so that
tests/sim/affinity can run them deterministically."""

__all__: list[str] = []
