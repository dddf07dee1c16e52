---
- name: Apply the prefixed inventory variables
  ansible.builtin.import_role:
    name: facts
    tasks_from: prefixed

- name: Read the datacenter of an agent's host that has none in the inventory
  ansible.builtin.import_role:
    name: agent
    tasks_from: inspect
  when: inventory_hostname in uninstall_unplaced

- name: Skip that host if it uses another datacenter
  ansible.builtin.meta: end_host
  when: inventory_hostname in uninstall_unplaced and agent_datacenter not in uninstall_datacenters

- name: Check that the host may be uninstalled
  ansible.builtin.import_tasks: check.yml

- name: Wait for dpkg before anything is stopped
  ansible.builtin.import_role:
    name: install
    tasks_from: lock

- name: Evacuate a gateway or director
  ansible.builtin.include_role:
    name: agent
    tasks_from: "{{ uninstall_step }}"
  loop: [inspect, evacuate]
  loop_control:
    loop_var: uninstall_step
  when: uninstall_retirement.forwards and not ansible_check_mode

# Before the agent stops, so that other hosts take over the connections.
- name: Give up the virtual addresses and the routes, and stop forwarding for the services
  rocinante.cluster.balancer_host:
    step: withdraw
  register: uninstall_withdrawn

- name: Warn about connections that cannot move
  ansible.builtin.debug:
    msg: "WARNING: {{ inventory_hostname }}: {{ uninstall_withdrawn.notices | join('; ') }}"
  when: uninstall_withdrawn.notices | length > 0

# Otherwise a new host with the same name would be evacuated. This one no longer attracts traffic.
- name: End the evacuation
  ansible.builtin.include_role:
    name: agent
    tasks_from: return
  vars:
    agent_is_retired: true
  when: uninstall_retirement.forwards and not ansible_check_mode

- name: Remove the package
  ansible.builtin.import_tasks: package.yml

# The rules go last, because they keep other users from sending to the daemons.
- name: Stop the sync daemons of the IPVS agent and remove its firewall rules
  ansible.builtin.shell:
    cmd: |
      nft list table ip rocinante-ipvs >/dev/null 2>&1 || exit 0
      ipvsadm --stop-daemon master
      ipvsadm --stop-daemon backup
      nft delete table ip rocinante-ipvs && echo removed
  register: uninstall_ipvs
  changed_when: uninstall_ipvs.stdout == 'removed'

- name: Remove the rules of the gateway's services
  ansible.builtin.shell:
    cmd: |
      nft list table inet rocinante_services >/dev/null 2>&1 || exit 0
      nft delete table inet rocinante_services && echo removed
  register: uninstall_services
  changed_when: uninstall_services.stdout == 'removed'

- name: Find the links, drop-ins and runtime files of the units
  ansible.builtin.shell:
    cmd: |
      for unit in {{ uninstall_units | map('quote') | join(' ') }}; do
          find /etc/systemd/system -maxdepth 2 \( -name "$unit" -o -name "$unit.d" -o -name "$unit.wants" \) -prune -print
      done
      for agent in affinity conntrack haproxy ipvs ratelimit; do
          ls -d /run/rocinante-$agent /run/private/rocinante-$agent 2>/dev/null || true
      done
      ls /var/lib/systemd/timers/stamp-rocinante-backup.timer 2>/dev/null || true
  register: uninstall_leftovers
  changed_when: false
  check_mode: false

- name: Remove the unit leftovers and the files of the gateway and director roles
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop: >-
    {{ uninstall_leftovers.stdout_lines + ['/etc/sysctl.d/60-rocinante-gateway.conf', '/etc/modules-load.d/rocinante-gateway.conf']
       + ['/etc/sysctl.d/60-rocinante-director.conf', '/etc/systemd/networkd.conf.d/rocinante-gateway.conf']
       + ['/etc/systemd/system/keepalived.service.d/rocinante.conf'] }}

- name: Reload systemd and reset the failed units # noqa: command-instead-of-module  (the module has no reset-failed)
  ansible.builtin.shell:
    cmd: systemctl daemon-reload && { systemctl reset-failed 'rocinante*' || true; }
  changed_when: false

# As the user who wrote the list of files.
- name: Delete the scheduled backups if requested
  ansible.builtin.command:
    argv: [runuser, --user, rocinante, --, python3, -I, -c, "{{ uninstall_backups_script }}", /var/lib/rocinante-backup/history.json]
    removes: /var/lib/rocinante-backup/history.json
  when: uninstall_backups | bool

# A mount point is emptied and stays, with its lost+found.
- name: Delete tokens, keys, configuration and cached packages, and the data if requested
  ansible.builtin.shell:
    cmd: |
      set -e
      for directory in {{ uninstall_directories | map('quote') | join(' ') }}; do
          [ -e "$directory" ] || continue
          find -H "$directory" -mindepth 1 ! -type d ! -path '*/lost+found/*' -delete -printf .
          find -H "$directory" -depth -type d ! -name lost+found -exec rmdir {} \; -printf . 2>/dev/null
      done
  register: uninstall_deleted
  changed_when: uninstall_deleted.stdout | length > 0

- name: End the wait of drains for the host
  ansible.builtin.include_tasks: forget.yml
  when: uninstall_was_balancer and uninstall_informed | length > 0 and not ansible_check_mode

- name: Print the remaining steps
  ansible.builtin.debug:
    msg: >-
      {{ 'The data in /var/lib/rocinante is kept (uninstall_data=true deletes it).' if not uninstall_data | bool else '' }}
      {{ 'Scheduled backups are kept (uninstall_backups=true deletes them).' if not uninstall_backups | bool else '' }}
      Take {{ ansible_play_hosts | sort | join(', ') }} out of the inventory, and run site.yml if other nodes remain.
      {{ 'They keep the flows of ' ~ uninstall_datacenters | join(', ') ~ ' until `rocinante link forget` (docs/links.md).'
         if uninstall_datacenters else '' }}
  run_once: true
