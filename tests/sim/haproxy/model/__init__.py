"""HAProxy, as its peers see it: stick tables, the peers protocol, restarts and reloads.

Written after src/stick_table.c, src/peers.c and src/stream.c. `tests/sim/haproxy/test_model.py` runs the same
steps over this model and over a real HAProxy.
"""
