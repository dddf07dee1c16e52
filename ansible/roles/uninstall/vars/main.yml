---
uninstall_names: >-
  {{ (uninstall_confirm if uninstall_confirm is iterable and uninstall_confirm is not string else (uninstall_confirm | string).split(','))
     | map('string') | map('trim') | select | unique | list }}
# The datacenter of each node of the inventory.
uninstall_nodes: >-
  {{ dict(groups['rocinante'] | default([])
          | zip(groups['rocinante'] | default([]) | map('extract', hostvars) | map(attribute='rocinante_datacenter', default='') | map('string'))) }}
uninstall_datacenters: "{{ uninstall_names | select('in', uninstall_nodes.values() | list) | list }}"
uninstall_unknown: "{{ uninstall_names | reject('in', uninstall_datacenters + groups['all']) | list }}"
# The hosts of nodes and agents. Others, such as backends, may have rocinante_datacenter too.
uninstall_placed: >-
  {%- set places = {} -%}
  {%- for host in (groups['rocinante'] | default([]) + facts_agent_groups | map('extract', groups) | flatten) if uninstall_datacenters -%}
  {%- set _ = places.update({host: hostvars[host].rocinante_datacenter | default('') | string}) -%}
  {%- endfor -%}
  {{ places | dict2items }}
# The hosts of agents whose datacenter only their own configuration can tell.
uninstall_unplaced: "{{ uninstall_placed | rejectattr('value') | map(attribute='key') | reject('in', uninstall_names) | list }}"
uninstall_hosts: >-
  {{ (uninstall_names | select('in', groups['all']) | list + uninstall_unplaced
      + uninstall_placed | selectattr('value', 'in', uninstall_datacenters) | map(attribute='key') | list) | unique | list }}

uninstall_stored: "{{ uninstall_identity.stdout | from_json }}"
# The datacenters that keep running and that this host may belong to, by the inventory or by its data.
uninstall_remaining: >-
  {{ (uninstall_stored.directories | map(attribute='datacenter') | list
      + ([uninstall_nodes[inventory_hostname]] if inventory_hostname in uninstall_nodes else []))
     | unique | reject('in', uninstall_datacenters) | list }}
uninstall_peers: >-
  {{ uninstall_nodes | dict2items | selectattr('value', 'in', uninstall_remaining) | map(attribute='key') | reject('in', uninstall_hosts) | list }}
# A node that is enabled or running is queried too: the inventory may not have its cluster.
uninstall_witnesses: "{{ uninstall_peers + ([inventory_hostname] if uninstall_remaining and uninstall_stored.units else []) }}"
uninstall_member_lists: >-
  {{ uninstall_responses.results | default([]) | selectattr('rc', 'defined') | selectattr('rc', 'equalto', 0) | map(attribute='stdout')
     | select('match', '[{]') | map('from_json') | map(attribute='members') | list }}
# By name as well as by ID, because a member may have lost its disk.
uninstall_memberships: >-
  {{ uninstall_member_lists | flatten | selectattr('id', 'in', uninstall_stored.directories | map(attribute='node') | list) | list
     + uninstall_member_lists | flatten
       | selectattr('name', 'in', [rocinante_name | default(inventory_hostname)] if inventory_hostname in uninstall_nodes else []) | list }}

uninstall_was_balancer: >-
  {{ uninstall_retirement.has_run_balancer
     or group_names | select('match', '(rocinante_)?(gateways|directors|load_balancers|sticky_sessions)$') | list | length > 0 }}
uninstall_other_nodes: "{{ uninstall_nodes | dict2items | rejectattr('key', 'in', uninstall_hosts) | list }}"
# The nodes that can forget the host: those of its datacenter, whose links pass that on, or else all that remain.
uninstall_informed: >-
  {{ (uninstall_other_nodes | selectattr('value', 'equalto', rocinante_datacenter | default('') | string) | list or uninstall_other_nodes)
     | map(attribute='key') | list }}

uninstall_units:
  - rocinante-backup.timer
  - rocinante-backup.service
  - rocinante-conntrack.service
  - rocinante-haproxy.service
  - rocinante-ipvs.service
  - rocinante-ipvs-guard.service
  - rocinante-announce.service
  - rocinante-ratelimit.service
  - rocinante-affinity.service
  - rocinante-sniffer@*.service
  - rocinante@*.service
  - rocinante.target
uninstall_directories: >-
  {{ ['/etc/rocinante', '/var/cache/rocinante', '/run/rocinante-proxy']
     + (['/var/lib/rocinante', '/var/log/rocinante', '/var/lib/rocinante-affinity', '/var/lib/private/rocinante-affinity',
         '/var/cache/rocinante-routes', '/var/lib/rocinante-ratelimit', '/var/lib/private/rocinante-ratelimit',
         '/var/lib/rocinante-conntrack', '/var/lib/private/rocinante-conntrack', '/var/lib/rocinante-ipvs']
        if uninstall_data | bool else [])
     + (['/var/lib/rocinante-backup'] if uninstall_backups | bool else []) }}
# Only the files in the host's history: the backup directory may be shared with other hosts.
uninstall_backups_script: |
  import json, os, sys
  for backup in json.load(open(sys.argv[1]))["backups"]:
      if os.path.exists(backup["path"]):
          os.remove(backup["path"])
