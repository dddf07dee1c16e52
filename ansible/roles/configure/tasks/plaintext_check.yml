---
- name: Read the installed configuration
  ansible.builtin.slurp:
    src: /etc/rocinante/rocinante.yaml
  register: configure_yaml_before
  failed_when: false
  check_mode: false

- name: Verify that a TLS-only cluster is not switched directly to plaintext
  ansible.builtin.fail:
    msg: >-
      Nothing was done. The nodes accept only TLS, and would reject the first node that switches to plaintext. Run
      site.yml for all nodes with rocinante_tls: both, then with rocinante_tls: false
  when: "'plain: false' in configure_yaml_before.content | default('') | b64decode"
