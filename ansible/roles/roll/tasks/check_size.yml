---
- name: Reject a restart that makes a small datacenter unavailable
  ansible.builtin.fail:
    msg: >-
      No node was stopped. {{ rocinante_datacenter }} has fewer than three nodes, so it is unavailable while {{ facts_node.name }} restarts.
      Accept the downtime with -e rocinante_allow_downtime=true, or exclude the datacenter with --limit
  when: facts_peers | length < 3 and not rocinante_allow_downtime | default(false) | bool
