---
- name: Validate uninstall_confirm
  ansible.builtin.assert:
    that:
      - uninstall_names | length > 0
      - uninstall_unknown | length == 0
    fail_msg: >-
      Nothing was done.{{ ' The inventory has no host or datacenter ' ~ uninstall_unknown | join(', ') ~ '.' if uninstall_unknown else '' }}
      Confirm what is to be uninstalled by its exact name: -e uninstall_confirm=HOST,HOST or -e uninstall_confirm=DATACENTER
    quiet: true
  run_once: true

- name: Verify that the run includes all confirmed hosts
  ansible.builtin.assert:
    that:
      - uninstall_hosts | difference(ansible_play_hosts_all) | length == 0
    fail_msg: >-
      Nothing was done. uninstall_confirm includes {{ uninstall_hosts | difference(ansible_play_hosts_all) | sort | join(', ') }}, but the run
      excludes them. Run it without --limit; remove lost hosts from the inventory
    quiet: true
  run_once: true

- name: Queue the hosts
  ansible.builtin.add_host:
    name: "{{ item }}"
    groups: uninstall_targets
  loop: "{{ uninstall_hosts }}"
  run_once: true
  changed_when: false
