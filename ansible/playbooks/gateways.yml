---
- name: Find the active gateways
  hosts: gateways
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Inspect the host
      ansible.builtin.import_role:
        name: agent
        tasks_from: inspect

    - name: Queue the hosts
      ansible.builtin.import_role:
        name: agent
        tasks_from: order

- name: Deploy gateways with connection failover
  hosts: "{{ hostvars['localhost'].agent_queue | default([]) + ['&gateways'] }}"
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  max_fail_percentage: 0
  roles:
    - gateway
