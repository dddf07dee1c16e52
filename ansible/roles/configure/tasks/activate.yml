---
# Nothing is staged if an earlier run ended between this task and the restart.
- name: Put the staged configuration in place, and keep the previous one
  ansible.builtin.command:
    argv: "{{ ['sh', '-ec', configure_activate_script, 'activate'] + configure_staged_files }}"
  register: configure_activated
  changed_when: configure_activated.stdout | length > 0
  when: configure_staged
  vars:
    # A file that is newer than the process shows the next run that the restart is still due.
    configure_activate_script: |
      for file; do
          [ -e "$file.next" ] || continue
          [ ! -e "$file" ] || cp -p "$file" "$file.previous"
          touch "$file.next"
          mv -v "$file.next" "$file"
      done

- name: Restart the node with it
  ansible.builtin.import_tasks: restart.yml
