---
- name: Refuse a data directory that the unit would ignore
  ansible.builtin.assert:
    that:
      - configure_data_directory | regex_replace('/+$', '') == '/var/lib/rocinante'
    fail_msg: >-
      Nothing was done. rocinante_settings has storage.dataDir: {{ configure_data_directory }}, but the systemd unit always uses
      /var/lib/rocinante/{{ facts_node.name }}. Remove the setting. For a separate disk, mount it there
    quiet: true
  vars:
    configure_data_directory: "{{ configure_settings.storage.dataDir | default('/var/lib/rocinante') }}"

- name: Read the configuration that it has
  ansible.builtin.slurp:
    src: /etc/rocinante/rocinante.yaml
  register: configure_yaml_before
  failed_when: false
  check_mode: false

- name: Refuse plain text alone where the nodes take TLS alone
  ansible.builtin.assert:
    that: >-
      configure_tls_word != 'false' or 'plain: false' not in configure_yaml_before.content | default('') | b64decode
    fail_msg: >-
      Nothing was done. The nodes take no plain text now, and would refuse the first one that speaks nothing else. Run
      site.yml for all nodes with rocinante_tls: both, then with rocinante_tls: false
    quiet: true

- name: Refuse another CA than the hosts trust, and invalid certificates
  ansible.builtin.import_tasks: tls_check.yml
