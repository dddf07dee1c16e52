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

- name: Query the installed version
  ansible.builtin.command:
    cmd: dpkg-query --show --showformat=${db:Status-Status}/${Version} rocinante
  register: install_found
  changed_when: false
  failed_when: install_found.rc not in [0, 1]
  check_mode: false

- name: Read the version of the package
  ansible.builtin.command:
    argv: [dpkg-deb, --show, "--showformat=${Package}/${Version}", "{{ install_local_file }}"]
    expand_argument_vars: false
  register: install_package_info
  changed_when: false
  check_mode: false
  delegate_to: localhost
  become: false
  vars:
    ansible_become: false # an inventory's variable would override the keyword

- name: Verify that the package is rocinante
  ansible.builtin.fail:
    msg: "Nothing was done. {{ install_label }} is the package {{ install_package_info.stdout.split('/') | first }}, not rocinante"
  when: install_package_info.stdout is not match('rocinante/')

# Uses Debian's version ordering, in which ~ sorts a development build before its release.
- name: Check whether the package is older than the installed version
  ansible.builtin.command:
    argv: [dpkg, --compare-versions, "{{ install_new_version }}", lt, "{{ install_version if install_is_present else '' }}"]
  register: install_compared
  changed_when: false
  failed_when: install_compared.rc not in [0, 1]
  check_mode: false
