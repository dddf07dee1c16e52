---
- name: Install the CAs for this rotation step
  ansible.builtin.include_tasks: certificate.yml
  vars:
    configure_tls_action: trust
  when: not ansible_check_mode

- name: Update the CA file of the command-line client
  ansible.builtin.copy:
    src: /etc/rocinante/tls/authority.crt
    dest: /etc/rocinante/authority.crt
    remote_src: true
    owner: root
    group: root
    mode: "0644"
  when: configure_tls | string | lower == 'true'

- name: Reload the node
  ansible.builtin.import_tasks: reload.yml
  vars:
    configure_reload_changes: "{{ ansible_check_mode or configure_tls_result.files | length > 0 }}"
