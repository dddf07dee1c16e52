---
- name: Compare the package with the installed version
  ansible.builtin.import_tasks: versions.yml

- name: Verify that a run that finalizes the upgrade does not roll it back
  ansible.builtin.fail:
    msg: >-
      Nothing was done. {{ inventory_hostname }} has {{ install_version }}, and {{ install_label }} is {{ install_new_version }}, which is
      older. To finalize the upgrade, set rocinante_package to the package that the nodes run
  when: install_finalize | bool and install_is_older

- name: Read the data format of an older package
  ansible.builtin.shell:
    cmd: >-
      set -o pipefail;
      dpkg-deb --fsys-tarfile {{ install_local_file | quote }}
      | tar --extract --to-stdout ./opt/rocinante/lib/python3/rocinante/version.py
    executable: /bin/bash
  register: install_module
  changed_when: false
  check_mode: false
  delegate_to: localhost
  become: false
  vars:
    ansible_become: false # an inventory's variable would override the keyword
  when: install_is_older

# Cluster version N corresponds to data format N + 2.
- name: Verify that the package can read the cluster's data
  ansible.builtin.assert:
    that:
      - install_format | int >= gate_rules | int + 2
    fail_msg: >-
      Nothing was done. {{ inventory_hostname }} has {{ install_version }}, and {{ install_label }} is {{ install_new_version }}, which is
      older and cannot read the data that {{ rocinante_datacenter }} now has. Set rocinante_package in the inventory to
      the package that the nodes run. To downgrade anyway, see docs/upgrades.md
    quiet: true
  when: install_is_older
  vars:
    install_format: "{{ install_module.stdout | regex_search('DATA_FORMAT: Final = ([0-9]+)', '\\1') | first }}"

- name: Read the list of releases, if the major version changes
  ansible.builtin.shell:
    cmd: >-
      set -o pipefail;
      dpkg-deb --fsys-tarfile {{ install_local_file | quote }}
      | tar --extract --to-stdout ./usr/share/doc/rocinante/CHANGELOG.md.gz | zcat | grep '^## '
    executable: /bin/bash
  register: install_changelog
  changed_when: false
  failed_when: false # without a changelog, only the version number is checked
  check_mode: false
  delegate_to: localhost
  become: false
  vars:
    ansible_become: false # an inventory's variable would override the keyword
  when: install_changes_major

- name: Verify that the upgrade does not skip a release
  ansible.builtin.assert:
    that:
      - install_skipped | length == 0
    fail_msg: >-
      Nothing was done. {{ inventory_hostname }} and its datacenter have {{ install_current_versions | join(', ') }}, and {{ install_label }} is
      {{ install_new_version }}, which skips release {{ install_skipped | join(', ') }}. Only nodes of consecutive releases work together: run
      upgrade.yml for all nodes with each release in turn (docs/upgrades.md)
    quiet: true

- name: Get the start time of the node # noqa: command-instead-of-module  (the module has no such output)
  ansible.builtin.command:
    cmd: systemctl show --property=ExecMainStartTimestamp --timestamp=unix --value rocinante@{{ facts_node.name }}
  register: install_since
  changed_when: false
  check_mode: false
  when: not install_is_other

- name: Get the installation time of the package
  ansible.builtin.stat:
    path: /var/lib/dpkg/info/rocinante.list
    get_checksum: false
  register: install_list
  when: not install_is_other

# Includes a node that still runs the previous version, because the package was installed manually or a run aborted
# before the restart.
- name: Decide whether to upgrade the node
  ansible.builtin.set_fact:
    install_before: "{{ install_version }}"
    install_due: >-
      {{ install_is_other or install_list.stat.mtime | default(0) > install_since.stdout[1:] | default(0, true) | float + 1 }}

- name: Report the planned change
  ansible.builtin.debug:
    msg: >-
      {{ install_version ~ ' will be replaced with ' ~ install_new_version if install_is_other
         else 'the node runs an older version than the installed one, and will be restarted' if install_due
         else install_new_version ~ ' is already running: nothing to do' }}
