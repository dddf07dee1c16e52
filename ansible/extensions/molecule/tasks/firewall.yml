---
- name: Write the firewall of the manual
  ansible.builtin.copy:
    src: "{{ lab_source }}/ansible/examples/nftables.conf"
    dest: /etc/nftables.conf
    mode: "0644"

- name: Enable and restart nftables
  ansible.builtin.systemd_service:
    name: nftables
    enabled: true
    state: restarted
