---
# The cluster's name, the same in all datacenters.
rocinante_cluster: example
# Generates a CA and tokens in .certificates, next to hosts.yml.
rocinante_secure: true
# The ports of the manual and its firewall example; the defaults are 7400 and 7401. The gRPC port is part of a node's
# identity, so a running cluster must keep its own. Add 35001 to net.ipv4.ip_local_reserved_ports on the hosts.
rocinante_port: 35001
rocinante_rest_port: 8001
# The .deb on the control machine. It is copied to every node.
rocinante_package: "{{ playbook_dir }}/../../dist/rocinante_0.11.0.dev0_amd64.deb"
# The settings under artifact.cluster in packaging/rocinante.example.yaml, except the names and the members.
rocinante_settings:
  timers:
    electionMs: 1000
  log:
    level: info
