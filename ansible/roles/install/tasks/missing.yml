---
- name: Compare the package with the installed version
  ansible.builtin.import_tasks: versions.yml

- name: Warn about another version
  ansible.builtin.debug:
    msg: >-
      WARNING: {{ inventory_hostname }} keeps {{ install_version }}, although {{ install_label }} is {{ install_new_version }}. Replacing it
      interrupts the agents: install it on one host at a time, and restart them.
  when: install_is_present and install_version != install_new_version

- name: Install the package unless another version is installed
  when: not install_is_present or install_version == install_new_version and not install_is_complete
  block:
    - name: Copy the package to the host
      ansible.builtin.import_tasks: copy.yml

    - name: Install the package
      ansible.builtin.import_tasks: package.yml
