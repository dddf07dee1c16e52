---
- name: Verify that TLS is enabled
  ansible.builtin.fail:
    msg: A CA rotation requires rocinante_tls to be true or both.
  when: configure_tls_mode not in ['true', 'both']

- name: Validate this step of the rotation
  ansible.builtin.include_tasks: tls_compare.yml
  vars:
    configure_tls_action: check_rotation
