---
# The cluster's name, the same in all datacenters.
rocinante_cluster: example
# The .deb on this machine; it goes to every node.
rocinante_package: "{{ playbook_dir }}/../../dist/rocinante_0.5.0.dev0_amd64.deb"
# What is in packaging/rocinante.example.yaml below artifact.cluster, but for the names and the members.
rocinante_settings:
  timers:
    electionMs: 1000
  log:
    level: info
