"""Runs the examples of docs/tcp-udp.md with real gateways and servers in network namespaces.

`lab.py`, `pair_lab.py` and `routed_lab.py` build the sites, and `surroundings.py` adds NAT, firewalls and delay to
their ends. `clients.py` runs MQTT and TURN clients, and `echo.py` clients that never reconnect."""
