---
- name: Validate the token format
  ansible.builtin.assert:
    that:
      - configure_tokens | length in range(1, 9)
      - configure_tokens | unique | length == configure_tokens | length
      - >-
        configure_tokens | reject('equalto', 'anonymous') | reject('match', '[A-Za-z0-9._~+/-]{16,128}=*$') | length == 0
    fail_msg: >-
      rocinante_tokens: expected 1 to 8 different tokens, each of 16 to 128 letters, digits and -._~+/, or the word
      anonymous (openssl rand -base64 32 generates one)
    quiet: true
  no_log: true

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
    configure_tokens_found: >-
      {{ (configure_tokens_read.content | default('') | b64decode).splitlines() | map('trim') | select
         | reject('match', '#') | list }}
  no_log: true
