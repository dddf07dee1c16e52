"""Live copies of a cluster's tables in the application's process: `client.flows.mirror` and `client.kv.mirror`.

base.py     the base of all: the threads, the copy's age, waiting, forks
flow_mirror.py  the interface of a copy of the flows, a copy in this process alone, and how changes get into a table
table.py        the table itself, with a dict beside it for single look-ups
key_mirror.py   the keys
shared/         one copy for all processes of a host
"""

from __future__ import annotations

__all__: list[str] = []
