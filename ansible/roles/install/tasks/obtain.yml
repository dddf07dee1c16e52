---
- name: Find a signing key with a relative path
  ansible.builtin.include_tasks: locate.yml
  vars:
    install_locate: {variable: rocinante_apt_key, path: "{{ install_apt_key }}"}
  when: install_source == 'apt' and install_apt_key | length > 0 and install_apt_key is not abs

- name: Obtain the package from a URL or an apt repository
  ansible.builtin.include_tasks: download.yml
  when: install_source != 'file'

- name: Find a package with a relative path
  ansible.builtin.include_tasks: locate.yml
  vars:
    install_locate: {variable: rocinante_package, path: "{{ install_package }}"}
  when: install_source == 'file' and install_package is not abs
