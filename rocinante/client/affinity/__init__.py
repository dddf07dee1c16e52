"""`client.flows.affinity()`: assigns each flow one backend, in agreement with all other load balancers.

`affinity.py` is the application's interface. `table.py` has the state of the flows in use (`assignment.py`) and makes
all decisions. `view.py` feeds it the cluster's changes, and the two threads of `workers.py` write for it.
"""

__all__: list[str] = []
