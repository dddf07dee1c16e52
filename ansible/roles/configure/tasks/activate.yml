---
# Nothing is staged if an earlier run aborted between this task and the restart.
- name: Activate the staged configuration, and keep the previous one
  ansible.builtin.command:
    argv: "{{ ['sh', '-ec', configure_activate_script, 'activate'] + configure_staged_files }}"
  register: configure_activated
  changed_when: configure_activated.stdout | length > 0
  when: configure_staged
  vars:
    # An mtime later than the process start shows the next run that the restart is still pending.
    configure_activate_script: |
      for file; do
          [ -e "$file.next" ] || continue
          [ ! -e "$file" ] || cp -p "$file" "$file.previous"
          touch "$file.next"
          mv -v "$file.next" "$file"
      done

- name: Restart the node with the new configuration
  ansible.builtin.import_tasks: restart.yml
