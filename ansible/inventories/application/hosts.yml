---
# A web application behind two proxies, and MQTT brokers behind two gateways, with TLS and tokens.
# The addresses are reserved for documentation: the playbooks refuse to run until you replace them.
rocinante:
  hosts:
    node1: {ansible_host: 192.0.2.11}
    node2: {ansible_host: 192.0.2.12}
    node3: {ansible_host: 192.0.2.13}
rocinante_sticky_sessions:
  hosts:
    proxy1: {ansible_host: 192.0.2.21}
    proxy2: {ansible_host: 192.0.2.22}
rocinante_gateways:
  hosts:
    gateway1: {ansible_host: 192.0.2.31, rocinante_gateway_priority: 110}
    gateway2: {ansible_host: 192.0.2.32}
# The backends. The collection reads their addresses, and never connects to them.
app:
  hosts:
    app1: {ansible_host: 192.0.2.41, app_weight: 2}
    app2: {ansible_host: 192.0.2.42}
brokers:
  hosts:
    broker1: {ansible_host: 198.51.100.21}
    broker2: {ansible_host: 198.51.100.22}
