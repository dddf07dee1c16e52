---
- name: Deploy gateways with connection failover
  hosts: gateways
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  max_fail_percentage: 0
  roles:
    - gateway
