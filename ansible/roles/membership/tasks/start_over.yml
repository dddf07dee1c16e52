---
# The cluster has never formed, so it holds no data, and any value of the inventory may have been corrected.
- name: Stop the node of the failed deployment
  ansible.builtin.systemd_service:
    name: "rocinante@{{ item }}"
    state: stopped
    enabled: false
  loop: "{{ membership_identity.leftovers.units }}"

- name: Move its data directory aside
  ansible.builtin.command:
    argv: "{{ ['python3', '-I', '-', now(utc=true, fmt='%Y%m%dT%H%M%SZ')] + membership_identity.leftovers.directories }}"
    stdin: "{{ lookup('ansible.builtin.file', role_path ~ '/files/move_aside.py') }}"
  register: membership_moved
  changed_when: membership_moved.stdout | length > 0

- name: Remove its configuration and its secrets
  ansible.builtin.file:
    path: "/etc/rocinante/{{ item }}"
    state: absent
  loop: [rocinante.yaml, rocinante.yaml.next, ansible.json, secret, tokens, tls, authority.crt]
