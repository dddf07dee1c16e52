---
# Changes nothing. Compares the CA on the control machine with the CAs that the hosts trust.
- name: Validate rocinante_tls
  ansible.builtin.fail:
    msg: "rocinante_tls: expected true, false or both (TLS and plaintext)"
  when: configure_tls_mode not in ['true', 'false', 'both']

- name: Validate the CA and the certificates
  ansible.builtin.import_tasks: tls_compare.yml
  vars:
    configure_tls_action: check
  when: configure_tls_mode != 'false'
