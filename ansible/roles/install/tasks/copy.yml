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

- name: Update the package lists for its dependencies
  ansible.builtin.import_tasks: apt_lists.yml
  vars:
    install_apt_names: ["{{ install_file }}"]
