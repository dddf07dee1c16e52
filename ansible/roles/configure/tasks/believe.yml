---
- name: Install the CAs of this step
  ansible.builtin.include_tasks: certificate.yml
  vars:
    configure_tls_action: trust
  when: not ansible_check_mode

- name: Have commands on this host believe the same
  ansible.builtin.copy:
    src: /etc/rocinante/tls/authority.crt
    dest: /etc/rocinante/authority.crt
    remote_src: true
    owner: root
    group: root
    mode: "0644"
  when: configure_tls | string | lower == 'true'

# Also where the file is what it should be: a run before may have ended between the two.
- name: Have the node read them
  ansible.builtin.systemd_service:
    name: "rocinante@{{ facts_node.name }}"
    state: reloaded
  changed_when: ansible_check_mode or configure_tls_result.files | length > 0
