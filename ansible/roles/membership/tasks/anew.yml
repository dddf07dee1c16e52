---
- name: Look for data of an earlier time
  ansible.builtin.stat:
    path: "/var/lib/rocinante/{{ facts_node.name }}"
    get_checksum: false
  register: membership_data

- name: Stop the node
  ansible.builtin.systemd_service:
    name: "rocinante@{{ facts_node.name }}"
    state: stopped
  when: not ansible_check_mode

- name: Move the data aside
  ansible.builtin.command:
    argv:
      - mv
      - "{{ membership_data.stat.path }}"
      - "{{ membership_data.stat.path }}.before-{{ now(utc=true, fmt='%Y%m%dT%H%M%SZ') }}"
  changed_when: true
  when:
    - membership_known | length == 0
    - membership_data.stat.exists
