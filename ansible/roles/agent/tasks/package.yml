---
- name: Use the package of the datacenter's nodes unless the host has its own # noqa: var-naming[no-jinja]
  ansible.builtin.set_fact:
    "{{ item }}": "{{ hostvars[agent_peers[0]][item] }}"
  loop: >-
    {{ [] if rocinante_package is defined or not agent_peers
       else ['rocinante_package', 'rocinante_package_checksum', 'rocinante_apt_source', 'rocinante_apt_key']
            | select('in', hostvars[agent_peers[0]]) | list }}
