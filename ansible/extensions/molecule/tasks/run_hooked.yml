---
# Like run.yml, and verifies that the operator's tasks ran around exactly the hosts in run_hooked, one at a time.
- name: Clear the log of the operator's tasks
  ansible.builtin.copy:
    content: ""
    dest: "{{ lab_directory }}/hooks.log"
    mode: "0644"

- name: Run the playbook
  ansible.builtin.include_tasks: run.yml

- name: Verify the operator's tasks
  ansible.builtin.assert:
    that: run_logged == run_hooked | product(['before', 'after']) | map('reverse') | map('join', ' ') | list
    fail_msg: "{{ run_logged }}"
    quiet: true
  vars:
    run_logged: "{{ lookup('ansible.builtin.file', lab_directory ~ '/hooks.log').splitlines() }}"
