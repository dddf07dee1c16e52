"""One copy of the flow table for all processes of a host: `client.flows.mirror(shared=True)`.

Contract. One of the processes follows the cluster and writes the changes into shared memory (`Keeper`). All processes,
this one too, look flows up there. They never wait, neither for a change in progress nor for a process that stopped
during one. When the process that follows the cluster ends or dies, another one continues from the present copy within
half a second.

This works without locks. The table exists twice, as two *sides*. One side is shown and never changes; the other one
gets the next changes, and is shown after them. One word, the head's `version`, says which side is shown. A reader reads
that word, looks flows up, and reads the word again. If it has changed, the reader repeats the look-up on the side that
is shown then. So no reader sees half of a record or half of a log entry. A process that dies during a change leaves the
shown side intact, and its successor needs no more than that.

The price is twice the memory of a copy, once for each host, and one process that applies each change twice.

    header.py      a page with the shown table's version, its age, and its problem; sleeps until that page changes
    layout.py    the file of a table, and the rows of the state machine's tables in arrays of it
    double_buffer.py     the two sides, for the process that changes them and for all readers
    mirror.py    the application's interface (`SharedFlowMirror`), the processes that use a table, and the one of them
                 that follows the cluster
"""

from __future__ import annotations

__all__: list[str] = []
