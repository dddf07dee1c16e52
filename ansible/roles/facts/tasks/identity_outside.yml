---
- name: Find the hosts that are down
  ansible.builtin.import_tasks: probe.yml
  vars:
    facts_probe_hosts: "{{ facts_limited_out }}"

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
  loop: "{{ facts_limited_out | reject('in', facts_probe_known.facts_down) | list }}"
