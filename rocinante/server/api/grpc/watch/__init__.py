"""Watches of flows and stick tables. Everything here runs on the server's event loop, unless it says otherwise.

A watch (`stream.py`) is in one of three phases:

    phase        who encodes its responses              it ends when
    snapshot     the watch, once `snapshots.py` admits  the last page is sent
    catching up  the watch, or `catch_up.py` for many   it has reached the broadcast
    live         `broadcast.py`, once for equal views   its client reads too slowly; it then catches up again

A *view* (`view.py`) defines what a watch receives; `flows.py` and `stick_tables.py` implement it. `heartbeats.py` tells
clients how fresh their copy is. `holders.py` spares a live watch the deletions of other clients' flows. One that
catches up receives them all, because it can then share its responses."""

__all__: list[str] = []
