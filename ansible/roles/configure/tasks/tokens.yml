---
- name: Validate the tokens of the inventory
  ansible.builtin.import_tasks: token_format.yml

- name: Check for the token file
  ansible.builtin.stat:
    path: /etc/rocinante/tokens
    get_checksum: false
  register: configure_tokens_file
  check_mode: false

- name: Read the token file
  ansible.builtin.slurp:
    src: /etc/rocinante/tokens
  register: configure_tokens_read
  no_log: true
  check_mode: false
  when: configure_tokens_file.stat.exists

- name: Record the installed tokens
  ansible.builtin.set_fact:
    configure_tokens_found: "{{ configure_tokens_installed }}"
  no_log: true
