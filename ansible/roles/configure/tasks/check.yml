---
- name: Verify that the data directory is the one that the unit uses
  ansible.builtin.fail:
    msg: >-
      Nothing was done. rocinante_settings has storage.dataDir: {{ configure_data_directory }}, but the systemd unit always uses
      /var/lib/rocinante/{{ facts_node.name }}. Remove the setting. For a separate disk, mount it there
  when: configure_data_directory | regex_replace('/+$', '') != '/var/lib/rocinante'
  vars:
    configure_data_directory: "{{ configure_settings.storage.dataDir | default('/var/lib/rocinante') }}"

- name: Validate the tokens of the inventory
  ansible.builtin.import_tasks: token_format.yml

- name: Validate the CA and the certificates, or their absence
  ansible.builtin.include_tasks:
    file: "{{ 'plaintext_check.yml' if configure_tls_mode == 'false' else 'tls_check.yml' }}"
