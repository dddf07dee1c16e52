---
- name: Read the tokens of the rotation that left this host out
  ansible.builtin.slurp:
    src: /etc/rocinante/tokens
  delegate_to: "{{ facts_identity.token_source }}"
  register: configure_current_tokens
  check_mode: false
  no_log: true

- name: Record the tokens that this host still accepts
  ansible.builtin.set_fact:
    configure_revoked: "{{ configure_tokens_found | difference((configure_current_tokens.content | b64decode).splitlines()) }}"
    configure_tokens_found: "{{ (configure_current_tokens.content | b64decode).splitlines() | reject('match', '#') | list }}"
  no_log: true

- name: Install the current tokens
  ansible.builtin.copy:
    content: "{{ configure_current_tokens.content | b64decode }}"
    dest: /etc/rocinante/tokens
    owner: root
    group: rocinante
    mode: "0640"
  no_log: true
