---
- name: Restart the shop, which loses its logins
  ansible.builtin.systemd_service:
    name: shop
    state: restarted
  become: true
