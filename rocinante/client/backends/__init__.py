"""The state and health of the application's backends (docs/backends.md).

api.py         `client.backends`: lists backends and sets their states
tracker.py     the local lookup for Python balancers
follower.py    mirrors a service's status records, for the tracker and the agents
publisher.py   writes a balancer's report"""

__all__: list[str] = []
