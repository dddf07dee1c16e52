---
# An agent keeps using TLS after a reload, so the marker requests a restart (roles/agent/files/host_agents.py).
- name: Configure the command-line client and the agents for plaintext
  ansible.builtin.command:
    argv: [sh, -ec, mkdir -p /run/rocinante-ansible; touch /run/rocinante-ansible/restart; rm /etc/rocinante/authority.crt]
    removes: /etc/rocinante/authority.crt
