"""Runs the example of docs/tcp-udp.md with real Mosquitto and coturn servers in network namespaces.

`lab.py` builds the site, and `clients.py` runs the MQTT and TURN clients that use it."""
