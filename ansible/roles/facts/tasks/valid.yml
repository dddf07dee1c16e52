---
# Ansible runs `validate` only when it writes the file. Exit status 127 means that the command is not installed yet.
- name: Run the validation command
  ansible.builtin.command:
    argv: "{{ ['sh', '-c', facts_valid_script, 'check'] + facts_valid_command }}"
    stdin: "{{ facts_valid_text }}"
  register: facts_valid
  changed_when: false
  check_mode: false
  failed_when: facts_valid.rc not in [0, 127]
  vars:
    facts_valid_script: |
      file=$(mktemp) && tokens=$(mktemp) && trap 'rm -f "$file" "$tokens"' EXIT && echo anonymous >"$tokens" &&
          sed "s|TEMPORARY_TOKEN_FILE|$tokens|" >"$file" && "$@" "$file"
