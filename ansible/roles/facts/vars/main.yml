---
# All inventory variables that the collection reads. Other names that start with rocinante_ are user-defined or typos.
facts_known:
  - rocinante_access
  - rocinante_address
  - rocinante_apt_key
  - rocinante_apt_source
  - rocinante_backup_directory
  - rocinante_backup_keep
  - rocinante_backup_max_age
  - rocinante_backup_schedule
  - rocinante_backups
  - rocinante_cluster
  - rocinante_datacenter
  - rocinante_listen
  - rocinante_name
  - rocinante_package
  - rocinante_package_checksum
  - rocinante_port
  - rocinante_rest_port
  - rocinante_settings
  - rocinante_tls
  - rocinante_tls_authority
  - rocinante_tls_certificate
  - rocinante_tls_chain
  - rocinante_tls_days
  - rocinante_tls_directory
  - rocinante_tls_key
  - rocinante_tls_names
  - rocinante_tokens
facts_unknown: >-
  {{ groups[facts_group] | map('extract', hostvars) | map('list') | flatten | unique
     | select('match', 'rocinante_') | difference(facts_known) | sort }}
# Nodes outside this run that connect to nodes within it: those in the same datacenters, and those with the same value
# of facts_common.
facts_left_out: >-
  {%- set found = [] -%}
  {%- set here = ansible_play_hosts_all | map('extract', hostvars) | list -%}
  {%- for host in groups[facts_group] | difference(ansible_play_hosts_all) | sort -%}
  {%- set common = hostvars[host][facts_common] | default('') -%}
  {%- if here | selectattr('rocinante_datacenter', 'equalto', hostvars[host].rocinante_datacenter) | list
         or common in here | map(attribute=facts_common, default='') -%}
  {%- set _ = found.append(host) -%}
  {%- endif -%}
  {%- endfor -%}
  {{ found }}
facts_read_command: [python3, -I, "-", /etc/rocinante, /var/lib/rocinante]
facts_limited_out: "{{ groups[facts_group] | reject('in', ansible_play_hosts_all) | list if facts_all_hosts | bool else [] }}"
# The input of files/compare_identity.py.
facts_reports: >-
  {%- set found = [] -%}
  {%- for node in facts_nodes -%}
  {%- set read = hostvars[node.host].facts_stored | default({}) if node.host in ansible_play_hosts_all
                 else facts_stored_elsewhere.results | default([]) | selectattr('item', 'equalto', node.host) | first | default({}) -%}
  {%- set _ = found.append(node | combine({
        'cluster': hostvars[node.host].facts_cluster | default(hostvars[node.host].rocinante_cluster) | default(''),
        'datacenter': hostvars[node.host].facts_datacenter | default(node.datacenter),
        'report': read.stdout if read.rc | default(1) == 0 else '',
        'unreachable': read | length > 0 and read.rc | default(1) != 0,
        'joins': node.host == facts_joining,
        'limited_out': node.host not in ansible_play_hosts_all})) -%}
  {%- endfor -%}
  {{ found }}
