---
- name: Read the identity stored on the host
  ansible.builtin.command:
    argv: "{{ facts_read_command }}"
    stdin: "{{ lookup('ansible.builtin.file', role_path ~ '/files/read_identity.py') }}"
  register: facts_stored
  changed_when: false
  check_mode: false

- name: Read the identity of the hosts outside this run
  ansible.builtin.command:
    argv: "{{ facts_read_command }}"
    stdin: "{{ lookup('ansible.builtin.file', role_path ~ '/files/read_identity.py') }}"
  register: facts_stored_elsewhere
  changed_when: false
  failed_when: false
  ignore_unreachable: true
  # Otherwise any_errors_fatal and run_once still abort the play on an unreachable host.
  ignore_errors: true
  check_mode: false
  run_once: true
  delegate_to: "{{ item }}"
  loop: "{{ facts_limited_out }}"
  vars:
    # A host is often excluded because it is lost.
    ansible_ssh_timeout: 10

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
  ansible.builtin.assert:
    that:
      - facts_problems | length == 0
    fail_msg: "Nothing was done. {{ facts_problems | join(' ') }}"
    quiet: true
  vars:
    facts_problems: >-
      {{ ([inventory_hostname] + facts_limited_out) | map('extract', facts_compared.stdout | from_json, 'problems') | flatten }}
