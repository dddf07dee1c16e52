---
- name: Check the distribution and the architecture
  ansible.builtin.import_tasks: platform.yml
  when: not preflight_platform_checked | default(false)

- name: Verify that the host has the address in the inventory
  ansible.builtin.assert:
    that:
      - facts_node.address in ansible_facts.all_ipv4_addresses + ansible_facts.all_ipv6_addresses
    fail_msg: >-
      {{ facts_node.address }} is not an address of this host
      ({{ (ansible_facts.all_ipv4_addresses + ansible_facts.all_ipv6_addresses) | join(', ') }}): set rocinante_address
    quiet: true
  when: not facts_has_name

- name: Verify that the host has enough memory
  ansible.builtin.assert:
    that:
      - ansible_facts.memtotal_mb >= preflight_memory_mib_min
    fail_msg: "{{ ansible_facts.memtotal_mb }} MiB of memory, at least {{ preflight_memory_mib_min }} are needed"
    quiet: true

- name: Read the free space of the data disk, the state of the clock and the ephemeral ports
  ansible.builtin.command:
    argv: [sh, -ec, "{{ preflight_script }}", sh, "/var/lib/rocinante/{{ facts_node.name }}"]
    expand_argument_vars: false
  register: preflight_result
  changed_when: false
  check_mode: false

- name: Verify that the data disk has enough free space
  ansible.builtin.assert:
    that:
      - preflight_host.free_mib | int >= preflight_disk_mib_min
    fail_msg: "{{ preflight_host.free_mib | int }} MiB free in {{ preflight_host.directory }}, at least {{ preflight_disk_mib_min }} are needed"
    quiet: true

- name: Warn about host settings
  ansible.builtin.debug:
    msg: "{{ preflight_warnings | select | list }}"
  when: preflight_warnings | select | list | length > 0
