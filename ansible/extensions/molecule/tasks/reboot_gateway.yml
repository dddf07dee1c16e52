---
- name: "Reboot the gateway {{ reboot_host }}"
  ansible.builtin.command:
    argv: ["{{ lab_tool_python }}", -m, tests.e2e.hosts, reboot, "{{ lab_name }}", "{{ reboot_host }}"]
    chdir: "{{ lab_source }}"
  changed_when: true

- name: Wait until it is ready
  ansible.builtin.command:
    argv: [curl, -fs, --unix-socket, /run/rocinante-conntrack/control, http://agent/status]
  register: reboot_status
  until: reboot_status.rc == 0 and (reboot_status.stdout | from_json).healthy
  retries: 60
  delay: 2
  changed_when: false
  become: true
  delegate_to: "{{ reboot_host }}"
