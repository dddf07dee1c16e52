---
# A new host has neither the CA certificate nor an access token. A removed node's unit is disabled.
- name: Check whether the node is enabled, unless that is known # noqa: command-instead-of-module  (read-only)
  ansible.builtin.command:
    argv: [systemctl, is-enabled, "rocinante@{{ facts_node.name }}"]
  register: facts_enabled
  changed_when: false
  failed_when: false
  check_mode: false
  when: facts_node.name not in (facts_stored.stdout | default('{}') | from_json).enabled_units | default([])

- name: Select the host that runs commands against the cluster of its datacenter
  ansible.builtin.set_fact:
    facts_asker: "{{ (facts_enabled_hosts + facts_present) | first }}"
  vars:
    facts_present: "{{ facts_peers | map(attribute='host') | select('in', ansible_play_hosts) | list }}"
    facts_enabled_hosts: >-
      {{ facts_present | zip(facts_present | map('extract', hostvars) | map(attribute='facts_enabled', default={'rc': 1})
                             | map(attribute='rc', default=0)) | selectattr(1, 'equalto', 0) | map('first') | list }}
