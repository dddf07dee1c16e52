---
# An environment variable, because the previous release ignores it. The node reads it when it starts.
- name: Create the directory for the hold
  ansible.builtin.file:
    path: "{{ install_hold_file | dirname }}"
    state: directory
    owner: root
    group: root
    mode: "0755"

- name: Make the node hold upgrades
  ansible.builtin.copy:
    content: |
      # Written by Ansible.
      [Service]
      Environment=ROCINANTE_HOLD_UPGRADES=yes
    dest: "{{ install_hold_file }}"
    owner: root
    group: root
    mode: "0644"
  register: install_hold_written

# Before the package is replaced, so that the hold also applies if the run is interrupted and the node is started manually.
- name: Load the hold into systemd # noqa: no-handler
  ansible.builtin.systemd_service:
    daemon_reload: true
  when: install_hold_written is changed
