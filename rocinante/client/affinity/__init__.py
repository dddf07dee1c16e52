"""Flow affinity (`client.flows.affinity()`): assigns each flow to one backend, consistently across all load balancers.

`affinity.py` is the public API. `table.py` holds the state of the flows in use (`assignment.py`) and makes all
decisions. `view.py` feeds it changes from the cluster, and the two threads in `workers.py` send its writes."""

__all__: list[str] = []
