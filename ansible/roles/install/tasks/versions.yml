---
- name: Obtain the package from a URL or an apt repository
  ansible.builtin.include_tasks: download.yml
  when: install_source != 'file'

- name: Ask what is installed
  ansible.builtin.command:
    cmd: dpkg-query --show --showformat=${db:Status-Status}/${Version} rocinante
  register: install_found
  changed_when: false
  failed_when: install_found.rc not in [0, 1]
  check_mode: false

- name: Ask the package for its version
  ansible.builtin.command:
    argv: [dpkg-deb, --show, "--showformat=${Package}/${Version}", "{{ install_local_file }}"]
    expand_argument_vars: false
  register: install_wanted
  changed_when: false
  check_mode: false
  delegate_to: localhost
  become: false

- name: Refuse the package of another program
  ansible.builtin.fail:
    msg: "Nothing was done. {{ install_label }} is the package {{ install_wanted.stdout.split('/') | first }}, not rocinante"
  when: install_wanted.stdout is not match('rocinante/')

# By Debian's own rules: ~ sorts a build between two releases before the later one.
- name: Ask whether the package is older than what is installed
  ansible.builtin.command:
    argv: [dpkg, --compare-versions, "{{ install_new_version }}", lt, "{{ install_version if install_is_there else '' }}"]
  register: install_compared
  changed_when: false
  failed_when: install_compared.rc not in [0, 1]
  check_mode: false
