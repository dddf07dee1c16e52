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
