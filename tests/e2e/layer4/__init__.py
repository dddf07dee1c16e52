"""Runs the examples of docs/tcp-udp.md with real gateways and servers in network namespaces.

`pair_lab.py` and `routed_lab.py` build the sites, and `surroundings.py` adds NAT, firewalls and delay to their ends.
`example_services.py` runs MQTT and TURN, and `echo.py` clients that never reconnect."""
