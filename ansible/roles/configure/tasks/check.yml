---
- name: Verify that the data directory is the one that the unit uses
  ansible.builtin.assert:
    that:
      - configure_data_directory | regex_replace('/+$', '') == '/var/lib/rocinante'
    fail_msg: >-
      Nothing was done. rocinante_settings has storage.dataDir: {{ configure_data_directory }}, but the systemd unit always uses
      /var/lib/rocinante/{{ facts_node.name }}. Remove the setting. For a separate disk, mount it there
    quiet: true
  vars:
    configure_data_directory: "{{ configure_settings.storage.dataDir | default('/var/lib/rocinante') }}"

- name: Read the installed configuration
  ansible.builtin.slurp:
    src: /etc/rocinante/rocinante.yaml
  register: configure_yaml_before
  failed_when: false
  check_mode: false

- name: Verify that a TLS-only cluster is not switched directly to plaintext
  ansible.builtin.assert:
    that: >-
      configure_tls_mode != 'false' or 'plain: false' not in configure_yaml_before.content | default('') | b64decode
    fail_msg: >-
      Nothing was done. The nodes accept only TLS, and would reject the first node that switches to plaintext. Run
      site.yml for all nodes with rocinante_tls: both, then with rocinante_tls: false
    quiet: true

- name: Validate the CA and the certificates
  ansible.builtin.import_tasks: tls_check.yml
