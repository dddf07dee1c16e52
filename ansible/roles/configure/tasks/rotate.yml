---
- name: Read the installed access tokens
  ansible.builtin.import_tasks: tokens.yml

- name: Write the tokens for this rotation step
  ansible.builtin.copy:
    content: "{{ configure_rotated[configure_step] | unique | join('\n') }}\n"
    dest: /etc/rocinante/tokens
    owner: root
    group: rocinante
    mode: "0640"
  register: configure_rotation
  no_log: true

# Reload even if the file is unchanged: an earlier run may have aborted between the write and the reload.
- name: Reload the node
  ansible.builtin.systemd_service:
    name: "rocinante@{{ facts_node.name }}"
    state: reloaded
  changed_when: configure_rotation is changed
