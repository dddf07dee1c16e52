---
- name: Read the identity stored on the host
  ansible.builtin.command:
    argv: "{{ facts_read_command }}"
    stdin: "{{ lookup('ansible.builtin.file', role_path ~ '/files/read_identity.py') }}"
  register: facts_stored
  changed_when: false
  check_mode: false

- name: Read the hosts outside this run
  ansible.builtin.include_tasks: identity_outside.yml
  when: facts_limited_out | length > 0
  run_once: true

- name: Compare the stored identities with the inventory
  ansible.builtin.command:
    argv: ["{{ ansible_playbook_python }}", "{{ role_path }}/files/compare_identity.py"]
    stdin: "{{ facts_reports | to_json }}"
  register: facts_compared
  changed_when: false
  check_mode: false
  run_once: true
  delegate_to: localhost
  become: false
  vars:
    ansible_become: false # an inventory's variable would override the keyword

- name: Verify that the inventory matches the stored identity
  ansible.builtin.fail:
    msg: "Nothing was done. {{ facts_problems | join(' ') }}"
  when: facts_problems | length > 0
  vars:
    facts_problems: >-
      {{ ([inventory_hostname] + facts_limited_out) | map('extract', facts_compared.stdout | from_json, 'problems') | flatten }}
