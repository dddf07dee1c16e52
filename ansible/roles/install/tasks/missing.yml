---
- name: Compare the package with what is installed
  ansible.builtin.import_tasks: versions.yml

- name: Warn about another version
  ansible.builtin.debug:
    msg: >-
      WARNING: {{ inventory_hostname }} keeps {{ install_version }}, although {{ install_label }} is {{ install_new_version }}. Replacing it
      interrupts the agents: install it on one host at a time, and restart them.
  when: install_is_there and install_version != install_new_version

- name: Install the package unless another version is installed
  when: not install_is_there or install_version == install_new_version and not install_is_complete
  block:
    - name: Bring the package
      ansible.builtin.import_tasks: bring.yml

    - name: Install the package
      ansible.builtin.import_tasks: package.yml
