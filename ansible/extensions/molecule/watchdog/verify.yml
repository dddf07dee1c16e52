---
- name: Verify that the cluster recovered
  hosts: rocinante
  become: true
  gather_facts: false
  tasks:
    - name: Gather cluster facts
      ansible.builtin.import_role:
        name: facts

    - name: Verify that the cluster is healthy
      ansible.builtin.import_role:
        name: gate
