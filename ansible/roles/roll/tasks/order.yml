---
- name: Verify that the node may be restarted
  ansible.builtin.import_tasks: check_size.yml
  when: roll_wanted

- name: Decide whether to update this node
  ansible.builtin.set_fact:
    roll_selected: "{{ roll_wanted }}"
    roll_is_leader: "{{ gate_leader == facts_node.name }}"

- name: Sort the nodes by datacenter, with the leader last
  ansible.builtin.set_fact:
    roll_sequence: >-
      {{ (roll_sequence | default([]))
         + roll_datacenter_hosts | rejectattr('roll_is_leader') | map(attribute='inventory_hostname') | list
         + roll_datacenter_hosts | selectattr('roll_is_leader') | map(attribute='inventory_hostname') | list }}
  loop: "{{ facts_nodes | map(attribute='datacenter') | unique | list }}"
  run_once: true
  vars:
    roll_datacenter_hosts: >-
      {{ ansible_play_hosts | map('extract', hostvars) | selectattr('rocinante_datacenter', 'equalto', item)
         | selectattr('roll_selected', 'defined') | selectattr('roll_selected') | list }}

- name: Queue the nodes in this order
  ansible.builtin.add_host:
    name: "{{ item }}"
    groups: rocinante_roll
  loop: "{{ roll_sequence }}"
  run_once: true
  changed_when: false
