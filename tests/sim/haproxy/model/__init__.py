"""A model of HAProxy as its peers see it: stick tables, the peers protocol, restarts and reloads.

It follows src/stick_table.c, src/peers.c and src/stream.c. As in peers.c, a peer *teaches* when it sends all its
entries in a resync, and the receiver *learns*. `tests/sim/haproxy/test_model.py` runs the same scripts against this
model and a real HAProxy."""
