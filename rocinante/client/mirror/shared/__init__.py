"""Shared flow mirror (`client.flows.mirror(shared=True)`): one copy of the flow table for all processes on a host.

One process, the *updater*, consumes the cluster's change stream and writes to shared memory (`SharedMirrorUpdater`).
All processes, including the updater, look up flows there. Readers never block, even on an update in progress or a
process that stopped in the middle of one. If the updater exits or crashes, another process takes over the existing
table within half a second.

Reads are lock-free because the table is double-buffered. The *active* buffer is visible to readers and is not modified.
The standby buffer receives the next changes and then becomes active. One word in the header, `version`, identifies the
active buffer. A reader loads the version, performs its lookup, and loads the version again. If it has changed, the
reader retries on the new active buffer. Readers therefore never see a partial record or a partially applied log entry.
A process that crashes during an update leaves the active buffer intact, which is all that its successor needs.

The cost is twice the memory of a local mirror, once per host, and the updater applies each change twice.

    header.py         the header page with the table's version, age and error, and waiting for changes to it
    layout.py         the table file format, and the row stores that live in the file
    double_buffer.py  the two buffers, as seen by the updater and by readers
    mirror.py         the public API (`SharedFlowMirror`), file ownership among processes, and the updater
"""

__all__: list[str] = []
