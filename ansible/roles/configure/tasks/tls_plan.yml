---
# Runs configure_tls_action of files/tls_plan.py. Request and result can contain a key, so a second task shows the error.
- name: "Run on the control machine: TLS {{ configure_tls_action }}"
  ansible.builtin.command:
    argv: ["{{ ansible_playbook_python }}", -B, "{{ role_path }}/files/tls_plan.py", "{{ configure_tls_action }}"]
    stdin: "{{ configure_tls_request | to_json }}"
  register: configure_tls_planned
  delegate_to: localhost
  become: false
  vars:
    ansible_become: false # an inventory's variable would override the keyword
  check_mode: false
  no_log: true
  changed_when: (configure_tls_planned.stdout | default('{}', true) | from_json).changed | default(false)
  failed_when: false

- name: Fail on invalid TLS settings or files
  ansible.builtin.fail:
    msg: >-
      The TLS files of {{ inventory_hostname }} were not changed:
      {{ configure_tls_result.error | default(configure_tls_planned.stderr | default('', true) or configure_tls_planned.msg) }}
  when: configure_tls_planned.rc | default(1) != 0 or configure_tls_result.error is defined
