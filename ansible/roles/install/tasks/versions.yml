---
- name: Query the installed version
  ansible.builtin.command:
    cmd: dpkg-query --show --showformat=${db:Status-Status}/${Version} rocinante
  register: install_found
  changed_when: false
  failed_when: install_found.rc not in [0, 1]
  check_mode: false

- name: Find or download the package
  ansible.builtin.include_tasks: obtain.yml
  when: (install_source != 'file' or install_package is not abs) and not install_keeps_installed

# A lookup, because a module would start Python on the control machine once for each host.
- name: Read the version of the package
  ansible.builtin.set_fact:
    install_package_info: >-
      {{ 'rocinante/' ~ install_version if install_keeps_installed
         else lookup('ansible.builtin.pipe', "dpkg-deb --show '--showformat=${Package}/${Version}' " ~ install_local_file | quote ~ ' 2>&1 || true')
         .splitlines() | last | default('') }}

- name: Verify that the package is rocinante
  ansible.builtin.fail:
    msg: >-
      Nothing was done. {{ install_label }}
      {{ 'is the package %s, not rocinante' | format(install_package_info.split('/') | first) if install_package_info is match('[a-z0-9+.-]+/')
         else 'cannot be read: ' ~ install_package_info }}
  when: install_package_info is not match('rocinante/')

- name: Verify that the collection can manage the package's release
  ansible.builtin.fail:
    msg: >-
      Nothing was done. {{ install_label }} is {{ install_new_version }}, and this collection needs 0.11 or later. To finish or roll
      back the upgrade to 0.11, use that release's collection
  when: install_new_version is match('0[.]([0-9]|10)[.]')

# Uses Debian's version ordering, in which ~ sorts a development build before its release.
- name: Check whether the package is older than the installed version
  ansible.builtin.command:
    argv: [dpkg, --compare-versions, "{{ install_new_version }}", lt, "{{ install_version }}"]
  register: install_compared
  changed_when: false
  failed_when: install_compared.rc not in [0, 1]
  check_mode: false
  when: install_is_present and install_version != install_new_version
