---
# This is a part of the rotations, which may skip it with the pattern agent_scope.
- name: Give Prometheus its generated token and the CAs
  hosts:
    - >-
      {{ 'rocinante_prometheus' if 'rocinante_prometheus' in groups and hostvars is defined
         and hostvars['localhost'].configure_secrets.scrape_token | default('') else '!all' }}
    - "{{ agent_scope | default('&all') }}"
  become: true
  gather_facts: false
  any_errors_fatal: true
  roles:
    - scrape
