---
- name: Configure the command-line client and the agents for TLS
  ansible.builtin.copy:
    src: /etc/rocinante/tls/authority.crt
    dest: /etc/rocinante/authority.crt
    remote_src: true
    owner: root
    group: root
    mode: "0644"
