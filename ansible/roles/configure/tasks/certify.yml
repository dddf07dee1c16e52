---
- name: Install a certificate from the next CA
  ansible.builtin.include_tasks: certificate.yml
  vars:
    configure_tls_action: certify
  when: not ansible_check_mode

- name: Reload the node
  ansible.builtin.import_tasks: reload.yml
  vars:
    configure_reload_changes: "{{ ansible_check_mode or configure_tls_result.files | length > 0 }}"
