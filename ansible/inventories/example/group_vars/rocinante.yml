---
# The cluster's name, the same in all datacenters.
rocinante_cluster: example
# The .deb on the control machine. It is copied to every node.
rocinante_package: "{{ playbook_dir }}/../../dist/rocinante_0.12.0.dev0_amd64.deb"
# The settings under artifact.cluster in packaging/rocinante.example.yaml, except the names and the members.
rocinante_settings:
  timers:
    electionMs: 1000
  log:
    level: info
