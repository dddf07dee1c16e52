---
- name: Log the operator's tasks after a restart
  ansible.builtin.shell:
    cmd: echo after {{ inventory_hostname }} >>{{ lab_directory | quote }}/hooks.log
  changed_when: true
  delegate_to: localhost
  vars:
    ansible_become: false
