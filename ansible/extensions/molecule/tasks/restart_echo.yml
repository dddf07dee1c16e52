---
- name: Restart the echo server, which loses its clients
  ansible.builtin.systemd_service:
    name: echo
    state: restarted
  become: true

- name: Wait until it listens
  ansible.builtin.wait_for:
    port: "{{ echo_port | default(7000) }}"
