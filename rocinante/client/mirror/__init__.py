"""Mirrors: live in-process copies of cluster tables, created by `client.flows.mirror` and `client.kv.mirror`.

base.py         base classes: background threads, staleness tracking, waiting, fork handling
flow_mirror.py  the flow mirror API, the process-local flow mirror, and the code that applies changes
table.py        the flow table of a mirror, with a dict for single-flow lookups
key_mirror.py   the key-value mirror
shared/         a flow mirror shared by all processes on a host
"""

__all__: list[str] = []
