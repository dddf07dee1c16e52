"""Replicated keys: keys under prefixes that are shared between linked datacenters, each of which may write them.
Performs no I/O.

- `keys.py`: the replication state, and the stamps of local writes.
- `merge.py`: conflict resolution for the writes of other datacenters.
- `prefix_versions.py`: the stamps and tombstones under one prefix.
- `writes.py`: write stamps, and the encoding of writes for other datacenters.
- `export.py`: collects the data to send to other datacenters.
- `snapshot_format.py`: snapshot encoding.
"""

__all__: list[str] = []
