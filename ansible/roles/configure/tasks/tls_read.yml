---
- name: Read the host's certificates
  ansible.builtin.command:
    argv: [python3, -I, -, read, /etc/rocinante/tls]
    stdin: "{{ configure_tls_host_script }}"
  register: configure_tls_read
  changed_when: false
  check_mode: false
