---
- name: Refuse a rotation without TLS
  ansible.builtin.fail:
    msg: There is a certificate authority only where rocinante_tls is true or both.
  when: configure_tls_word not in ['true', 'both']

- name: Validate this step of the rotation
  ansible.builtin.include_tasks: tls_compare.yml
  vars:
    configure_tls_action: check_rotation
