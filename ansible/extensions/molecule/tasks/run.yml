---
# Runs a playbook of the collection in its own process, as an operator does, and checks its status and its output.
- name: "Run {{ run_playbook }}"
  ansible.builtin.command:
    argv: >-
      {{ run_command if run_command is defined
         else ['ansible-playbook', run_directory ~ '/playbooks/' ~ run_playbook] + run_options | default([])
         + run_inventories | default(lab_inventories) | map('regex_replace', '^(.+)$', '--inventory=extensions/molecule/inventory/\1.yml') | list
         + ['--extra-vars', run_play_vars | default({}) | combine(run_vars | default({})) | to_json] }}
    chdir: "{{ lab_source }}/ansible"
  vars:
    run_directory: "{{ run_collection | default(lab_source ~ '/ansible') }}"
  environment:
    ANSIBLE_ROLES_PATH: "{{ run_directory }}/roles"
    ANSIBLE_LOG_PATH: "{{ lab_source }}/.molecule/{{ lab_scenario }}-playbooks.log"
    ANSIBLE_DISPLAY_SKIPPED_HOSTS: "false"
  register: run_result
  changed_when: true
  failed_when: false

- name: "Check the result of {{ run_playbook }}"
  ansible.builtin.assert:
    that:
      - (run_result.rc != 0) == run_fails | default(false)
      - run_prints | default([]) | reject('in', run_output) | list == []
      - run_omits | default([]) | select('in', run_output) | list == []
      - "'0123456789abcdef' not in run_output" # part of every token
      - run_changes is undefined or (run_output is search('changed=[1-9]')) == run_changes
    fail_msg: "{{ run_result.stdout[-2500:] }}{{ run_result.stderr[-500:] }}"
    quiet: true
  vars:
    run_output: "{{ (run_result.stdout ~ run_result.stderr) | split | join(' ') }}"
