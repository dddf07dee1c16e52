---
- name: Require the names of what is uninstalled
  ansible.builtin.assert:
    that:
      - uninstall_names | length > 0
      - uninstall_unknown | length == 0
    fail_msg: >-
      Nothing was done.{{ ' The inventory has no host or datacenter ' ~ uninstall_unknown | join(', ') ~ '.' if uninstall_unknown else '' }}
      Confirm what is to be uninstalled by its exact name: -e uninstall_confirm=HOST,HOST or -e uninstall_confirm=DATACENTER
    quiet: true
  run_once: true

- name: Refuse to leave out confirmed hosts
  ansible.builtin.assert:
    that:
      - uninstall_hosts | difference(ansible_play_hosts_all) | length == 0
    fail_msg: >-
      Nothing was done. uninstall_confirm includes {{ uninstall_hosts | difference(ansible_play_hosts_all) | sort | join(', ') }}, but the run
      leaves them out. Run it without --limit; take a host that is lost out of the inventory
    quiet: true
  run_once: true

- name: Queue the hosts
  ansible.builtin.add_host:
    name: "{{ item }}"
    groups: uninstall_targets
  loop: "{{ uninstall_hosts }}"
  run_once: true
  changed_when: false
