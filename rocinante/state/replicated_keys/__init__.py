"""Linked keys: the keys under prefixes that linked datacenters share. Each datacenter may write them. PURE.

`keys.py` has the rules · `prefix.py` remembers the writes and deletions under one prefix · `writes.py` has the stamps
of writes, and encodes them for other datacenters · `export.py` collects what they are sent · `snapshot_format.py` encodes all
of it for a snapshot.
"""

__all__: list[str] = []
