---
- name: Check the distribution and the architecture
  ansible.builtin.include_tasks: platform.yml
  when: not preflight_platform_checked | default(false)

- name: Read the free space of the data disk, the state of the clock and the ephemeral ports
  ansible.builtin.command:
    argv: [sh, -ec, "{{ preflight_script }}", sh, "/var/lib/rocinante/{{ facts_node.name }}"]
    expand_argument_vars: false
  register: preflight_result
  changed_when: false
  check_mode: false

- name: Verify the address, the memory and the free space
  ansible.builtin.fail:
    msg: "{{ preflight_problems | select | join('. ') }}"
  when: preflight_problems | select | list | length > 0

- name: Warn about host settings
  ansible.builtin.debug:
    msg: "{{ preflight_warnings | select | list }}"
  when: preflight_warnings | select | list | length > 0
