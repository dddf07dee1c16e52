---
- name: Install a package with dpkg, whatever the state of the installed one
  ansible.builtin.command:
    argv: [dpkg, --force-confdef, --force-confold, --install, "{{ install_dpkg_file }}"]
  environment:
    LC_ALL: C.UTF-8
  register: install_dpkg
  until: install_lock_error not in install_dpkg.stderr | default('')
  retries: "{{ install_lock_retries }}"
  delay: 2
  changed_when: true
