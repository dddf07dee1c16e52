"""Flow affinity (`client.flows.affinity()`): assigns each flow to one backend, consistently across all load balancers.

`affinity.py` is the public API. `table.py` holds the state of the flows in use (`assignment.py`) and makes all
decisions. `view.py` feeds it changes from the cluster, and the two loops in `workers.py` send its requests, in the
order of `write_queue.py`.

The table and the workers read only injected clocks, and wait only through `blocking_primitives`, so that
tests/sim/affinity can run them deterministically."""

__all__: list[str] = []
