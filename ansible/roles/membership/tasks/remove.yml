---
- name: Wait until the other nodes are healthy
  ansible.builtin.include_role:
    name: gate
  vars:
    gate_except: ["{{ membership_host }}"]

- name: Verify that at least one node remains
  ansible.builtin.assert:
    that:
      - membership_others | length >= 1
    fail_msg: Cannot remove the last node of a cluster
    quiet: true

- name: Select the host that runs cluster commands
  ansible.builtin.include_role:
    name: facts
    tasks_from: asker

- name: Transfer leadership to another node
  ansible.builtin.command:
    argv: [rocinante, leader, transfer, --cluster, "{{ membership_cluster }}"]
  changed_when: true
  when:
    - inventory_hostname == facts_asker
    - membership_node.name == gate_leader

- name: Remove the member
  ansible.builtin.command:
    argv: [rocinante, members, remove, "{{ membership_node.name }}", --cluster, "{{ membership_cluster }}"]
  changed_when: true
  when:
    - inventory_hostname == facts_asker
    - membership_node.name in gate_members
