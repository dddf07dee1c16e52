---
- name: Verify that the cluster lists all agents as ready, with the expected version
  ansible.builtin.command:
    argv: [rocinante, agent, list, --output, json]
  register: agents_listed
  until: >-
    agents_listed.rc == 0 and (agents_listed.stdout | from_json).agents | selectattr('state', 'eq', 'ready')
    | selectattr('version', 'in', agents_version | replace('~', '.')) | length == agents_count
  retries: 30
  delay: 1
  changed_when: false
  vars:
    agents_version: >-
      {{ lookup('ansible.builtin.pipe', 'dpkg-deb --field ' ~ lab_packages ~ '/rocinante_' ~ agents_package | default('now') ~ '.deb Version') }}
