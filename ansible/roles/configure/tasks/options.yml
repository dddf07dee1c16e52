---
# tasks/secrets.yml runs on one host, and cannot see the others' variables of the play or the role.
- name: Record the node's options for its tokens and certificates
  ansible.builtin.set_fact:
    configure_options:
      cluster: "{{ configure_cluster }}"
      settings: "{{ configure_settings }}"
      tokens: "{{ configure_tokens }}"
      access: "{{ configure_access }}"
      tls: "{{ configure_tls }}"
      tls_names: "{{ configure_tls_names }}"
      tls_authority: "{{ configure_tls_authority }}"
      tls_certificate: "{{ configure_tls_certificate }}"
      tls_key: "{{ configure_tls_key }}"
      tls_chain: "{{ configure_tls_chain }}"
  no_log: true
