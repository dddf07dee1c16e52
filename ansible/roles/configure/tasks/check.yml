---
- name: Verify that the data directory is the one that the unit uses
  ansible.builtin.fail:
    msg: >-
      Nothing was done. rocinante_settings has storage.dataDir: {{ configure_data_directory }}, but the systemd unit always uses
      /var/lib/rocinante/{{ facts_node.name }}. Remove the setting. For a separate disk, mount it there
  when: configure_data_directory | regex_replace('/+$', '') != '/var/lib/rocinante'
  vars:
    configure_data_directory: "{{ configure_settings.storage.dataDir | default('/var/lib/rocinante') }}"

- name: Record the options
  ansible.builtin.import_tasks: options.yml

- name: Validate the tokens and the certificates
  ansible.builtin.import_tasks: secrets.yml
  vars:
    configure_step: check
    configure_only_plans: true
