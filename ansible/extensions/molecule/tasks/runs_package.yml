---
# Verifies that the node reports the version of the package rocinante_{{ runs_package }}.deb.
- name: Verify the node's version
  ansible.builtin.uri:
    url: "http://{{ ansible_host }}:7401/v1/status"
  register: runs_status
  failed_when: not (runs_version | replace('~', '.') ~ '.').startswith(runs_status.json.version ~ '.')
  vars:
    runs_version: "{{ lookup('ansible.builtin.pipe', 'dpkg-deb --field ' ~ lab_packages ~ '/rocinante_' ~ runs_package ~ '.deb Version') }}"
