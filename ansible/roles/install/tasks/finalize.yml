---
- name: Verify that the datacenter is healthy
  ansible.builtin.include_role:
    name: gate

- name: Finalize the upgrade
  ansible.builtin.command:
    argv: [rocinante, upgrade, finalize, --yes, --output, json, --cluster, "{{ facts_endpoints }}"]
  register: install_finalized
  changed_when: install_finalized.rc == 0 and (install_finalized.stdout | from_json).cluster_version > gate_rules | int
  when: inventory_hostname == facts_peers | map(attribute='host') | select('in', ansible_play_hosts) | first
