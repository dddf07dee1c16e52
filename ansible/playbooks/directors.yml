---
- name: Deploy IPVS directors with connection failover
  hosts: directors
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  max_fail_percentage: 0
  roles:
    - director
