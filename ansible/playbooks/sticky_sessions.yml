---
- name: Deploy the affinity agent
  hosts: sticky_sessions
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  max_fail_percentage: 0
  roles:
    - affinity
