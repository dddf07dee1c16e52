---
- name: Find the active directors
  hosts: directors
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

- name: Deploy IPVS directors with connection failover
  hosts: "{{ hostvars['localhost'].agent_queue | default([]) + ['&directors'] }}"
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  max_fail_percentage: 0
  roles:
    - director
