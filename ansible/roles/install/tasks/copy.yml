---
- name: Create the package directory
  ansible.builtin.file:
    path: "{{ install_directory }}"
    state: directory
    owner: root
    group: root
    mode: "0755"

- name: Copy the package
  ansible.builtin.copy:
    src: "{{ install_local_file }}"
    dest: "{{ install_file }}"
    owner: root
    group: root
    mode: "0644"
