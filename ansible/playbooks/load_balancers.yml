---
- name: Deploy the HAProxy stick table agent
  hosts: load_balancers
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  max_fail_percentage: 0
  roles:
    - balancer
