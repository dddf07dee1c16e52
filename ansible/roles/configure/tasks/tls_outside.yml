---
- name: Find the hosts that are down
  ansible.builtin.import_role:
    name: facts
    tasks_from: probe
  vars:
    facts_probe_hosts: "{{ configure_outside }}"
  run_once: true

- name: Read the certificates of the hosts outside this play
  ansible.builtin.command:
    argv: [python3, -I, -, read, /etc/rocinante/tls]
    stdin: "{{ configure_tls_host_script }}"
  loop: "{{ configure_outside | reject('in', hostvars['localhost'].facts_down | default([])) | list }}"
  delegate_to: "{{ item }}"
  register: configure_tls_outside
  run_once: true
  changed_when: false
  failed_when: false
  ignore_unreachable: true
  # Otherwise run_once still aborts the play on an unreachable host.
  ignore_errors: true
  check_mode: false
