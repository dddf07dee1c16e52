---
- name: Route a node's packets for a backend through a gateway, and connect to the backend's SSH port
  ansible.builtin.shell:
    cmd: |
      sysctl -qw net.ipv4.conf.all.accept_redirects=0 net.ipv4.conf.eth0.accept_redirects=0
      ip route replace 10.81.2.11 via 10.81.1.13
      timeout 2 bash -c ': </dev/tcp/10.81.2.11/22'
  become: true
  delegate_to: dc1a
  register: forwarding_attempt
  changed_when: false
  failed_when: forwarding_attempt.rc != (0 if forwarding_is_open | default(false) else 124)
