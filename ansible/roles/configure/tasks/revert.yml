---
- name: Restore the previous configuration
  ansible.builtin.command:
    argv: "{{ ['sh', '-ec', configure_revert_script, 'revert'] + configure_staged_files }}"
  register: configure_reverted
  changed_when: configure_reverted.stdout | length > 0
  vars:
    configure_revert_script: |
      for file; do
          [ ! -e "$file.previous" ] || mv -v "$file.previous" "$file"
      done

- name: Restart the node with the previous configuration
  ansible.builtin.import_tasks: restart.yml
  when: configure_reverted.stdout | default('') | length > 0
