---
- name: Deploy the global rate limit agent
  hosts: rate_limits
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  max_fail_percentage: 0
  roles:
    - ratelimit
