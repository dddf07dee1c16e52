"""The state and health of the application's backends (docs/backends.md).

api.py            `client.backends`: lists backends and sets their states
tracker.py        the local lookup for Python balancers
check_rounds.py   runs their health checks
own_health.py     turns the results into votes
follower.py       mirrors a service's status records, for the tracker and the agents
publisher.py      writes a balancer's report
identity.py       names the process in that report, with `process_slot.py` for a Python balancer"""

__all__: list[str] = []
