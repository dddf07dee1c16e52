---
- name: Get the start time of the agent # noqa: command-instead-of-module  (the module has no such output)
  ansible.builtin.command:
    cmd: systemctl show --property=ExecMainStartTimestamp --timestamp=unix --value {{ agent_unit }}
  register: agent_since
  changed_when: false
  check_mode: false

- name: Get the modification times of the options and token files
  ansible.builtin.stat:
    path: "{{ item }}"
    get_checksum: false
  register: agent_files
  loop:
    - /etc/default/{{ agent_unit }}
    - "{{ agent_directory }}/agents.env"

# Compare timestamps, because the host's agents share the token, and an earlier run may have aborted before the restart.
- name: Enable and start the agent
  ansible.builtin.systemd_service:
    name: "{{ agent_unit }}"
    enabled: true
    state: "{{ 'restarted' if agent_is_stale else 'started' }}"
  when: not ansible_check_mode
  vars:
    agent_started: "{{ agent_since.stdout[1:] | default(0, true) | float }}"
    agent_is_stale: >-
      {{ agent_files.results | selectattr('stat.exists') | map(attribute='stat.mtime')
         | select('gt', agent_started | float + 1) | length > 0 }}

- name: Restart the sniffers to apply the token # noqa: command-instead-of-module no-handler  (the module takes no pattern; three roles share this)
  ansible.builtin.command:
    cmd: systemctl try-restart rocinante-sniffer@*.service
  changed_when: true
  when: agent_token_written is changed
