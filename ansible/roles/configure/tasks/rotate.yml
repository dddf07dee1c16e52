---
- name: Apply the step to all nodes
  ansible.builtin.import_tasks: secrets.yml

- name: Verify that the nodes still serve
  ansible.builtin.include_role:
    name: gate
  vars:
    gate_except: "{{ gate_down }}"
    gate_allow_alarms: true
