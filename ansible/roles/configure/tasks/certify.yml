---
- name: Install a certificate from the next CA
  ansible.builtin.include_tasks: certificate.yml
  vars:
    configure_tls_action: certify
  when: not ansible_check_mode

- name: Reload the node
  ansible.builtin.systemd_service:
    name: "rocinante@{{ facts_node.name }}"
    state: reloaded
  changed_when: ansible_check_mode or configure_tls_result.files | length > 0
