---
- name: Read the installed access tokens
  ansible.builtin.import_tasks: tokens.yml

- name: Record the tokens that this rotation revokes
  ansible.builtin.set_fact:
    configure_revoked: "{{ configure_tokens_found | difference(configure_tokens) }}"
  no_log: true

- name: Rotate the tokens of the generated callers
  ansible.builtin.include_tasks: callers.yml
  vars:
    configure_caller_step: "{{ 'accept' if configure_step == 'accept' else 'revoke' }}"
  when: facts_callers is defined and configure_step != 'present'

# The comment tells site.yml which hosts may take these tokens without a rotation (facts/files/read_identity.py).
- name: Write the tokens for this rotation step
  ansible.builtin.copy:
    content: "{{ (configure_left_out_comment + configure_rotated[configure_step] | unique) | join('\n') }}\n"
    dest: /etc/rocinante/tokens
    owner: root
    group: rocinante
    mode: "0640"
  register: configure_rotation
  no_log: true

- name: Reload the node
  ansible.builtin.import_tasks: reload.yml
  vars:
    configure_reload_changes: "{{ configure_rotation is changed }}"
