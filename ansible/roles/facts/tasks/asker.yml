---
# A new host has neither the CA certificate nor an access token. A removed node's unit is disabled.
- name: Check whether the node is enabled # noqa: command-instead-of-module  (read-only)
  ansible.builtin.command:
    argv: [systemctl, is-enabled, "rocinante@{{ facts_node.name }}"]
  register: facts_enabled
  changed_when: false
  failed_when: false
  check_mode: false

- name: Select the host that runs commands against the cluster of its datacenter
  ansible.builtin.set_fact:
    facts_asker: "{{ (facts_enabled_hosts + facts_present) | first }}"
  vars:
    facts_present: "{{ facts_peers | map(attribute='host') | select('in', ansible_play_hosts) | list }}"
    facts_enabled_hosts: >-
      {{ facts_present | map('extract', hostvars) | selectattr('facts_enabled', 'defined')
         | selectattr('facts_enabled.rc', 'equalto', 0) | map(attribute='inventory_hostname') | list }}
