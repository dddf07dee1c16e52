---
- name: Set the deadline
  ansible.builtin.set_fact:
    gate_deadline: "{{ now().timestamp() + gate_patience_s | float }}"

- name: Wait until the datacenter is healthy
  ansible.builtin.command:
    argv: [rocinante, status, --timeout, "5", --output, json, --cluster, "{{ gate_endpoints }}"]
  register: gate_status
  # Use a deadline, because each attempt takes several seconds if a node does not respond.
  until: gate_problems | length == 0 or now().timestamp() > gate_deadline | float
  retries: "{{ gate_patience_s | int + 1 }}"
  delay: 2
  changed_when: false
  failed_when: false
  check_mode: false

- name: Verify that the datacenter is healthy
  ansible.builtin.fail:
    msg: "{{ rocinante_datacenter }} is not healthy after {{ gate_patience_s }} s: {{ gate_problems | join('; ') }}"
  when: gate_problems | length > 0

- name: Record the leader and the cluster version
  ansible.builtin.set_fact:
    gate_rules: "{{ gate_responding | map(attribute='rules') | max }}"
    gate_held: "{{ gate_responding | map(attribute='upgrade_held', default=false) | select | list | length > 0 }}"
    gate_members: "{{ gate_all | map(attribute='name') | list }}"
    gate_leader: "{{ gate_leaders | map(attribute='name') | first }}"
    gate_down: "{{ gate_ignored | unique | list if gate_majority else gate_down | default([]) }}"
