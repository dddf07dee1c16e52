---
# All inventory variables that the collection reads. Other names that start with rocinante_ are user-defined or typos.
facts_known:
  - rocinante_access
  - rocinante_address
  - rocinante_allow_downtime
  - rocinante_apt_key
  - rocinante_apt_source
  - rocinante_backup_directory
  - rocinante_backup_keep
  - rocinante_backup_max_age
  - rocinante_backup_schedule
  - rocinante_backups
  - rocinante_cluster
  - rocinante_datacenter
  - rocinante_finalize_upgrade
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
  - rocinante_tls_key
  - rocinante_tls_names
  - rocinante_tokens
# The options of the agents' roles, as an inventory sets them.
facts_prefixed:
  - rocinante_affinity_listen
  - rocinante_affinity_options
  - rocinante_affinity_probe
  - rocinante_affinity_proxy
  - rocinante_affinity_proxy_files
  - rocinante_affinity_proxy_options
  - rocinante_affinity_services
  - rocinante_agent_after_tasks
  - rocinante_agent_allow_outage
  - rocinante_agent_before_tasks
  - rocinante_agent_replace_files
  - rocinante_agent_timeout_s
  - rocinante_agent_token
  - rocinante_balancer_listen
  - rocinante_balancer_options
  - rocinante_balancer_sums
  - rocinante_director_addresses
  - rocinante_director_group
  - rocinante_director_interface
  - rocinante_director_method
  - rocinante_director_options
  - rocinante_director_priority
  - rocinante_director_router_id
  - rocinante_director_services
  - rocinante_director_unicast_peers
  - rocinante_director_virtual_servers
  - rocinante_gateway_addresses
  - rocinante_gateway_advert_seconds
  - rocinante_gateway_bgp
  - rocinante_gateway_group
  - rocinante_gateway_install
  - rocinante_gateway_interface
  - rocinante_gateway_manage_keepalived
  - rocinante_gateway_options
  - rocinante_gateway_priority
  - rocinante_gateway_return_addresses
  - rocinante_gateway_router_id
  - rocinante_gateway_services
  - rocinante_gateway_sync_delay
  - rocinante_gateway_unicast_peers
  - rocinante_ratelimit_limits
  - rocinante_ratelimit_listen
  - rocinante_ratelimit_options
# The inventory groups of the agents. Their names have a prefix if the inventory defines any such group. The playbooks
# load this file to select their hosts.
facts_agent_kinds: [gateways, directors, load_balancers, rate_limits, sticky_sessions, sniffers]
facts_group_prefix: "{{ 'rocinante_' if facts_agent_kinds | map('regex_replace', '^', 'rocinante_') | select('in', groups) | list else '' }}"
facts_agent_groups: "{{ facts_agent_kinds | map('regex_replace', '^', facts_group_prefix) | select('in', groups) | list }}"
facts_hosts_pattern: "{{ (['rocinante'] | select('in', groups) | list + facts_agent_groups) | join(',') or '!all' }}"
# The hosts that may run agents and have no node.
facts_agent_hosts: "{{ facts_agent_groups | map('extract', groups) | flatten | difference(groups[facts_group]) | sort }}"
# The hosts that still have the example's addresses, which RFC 5737 reserves for documentation.
facts_example_hosts: >-
  {%- set found = [] -%}
  {%- for host in ansible_play_hosts_all -%}
  {%- set variables = hostvars[host] -%}
  {%- if variables.ansible_host | default('') | string is match('(192[.]0[.]2|198[.]51[.]100)[.]')
         and 'example' in [variables.rocinante_cluster | default(''), variables.inventory_dir | default('', true) | basename] -%}
  {%- set _ = found.append(host) -%}
  {%- endif -%}
  {%- endfor -%}
  {{ found }}
# Where a relative path may be.
facts_locate_places: >-
  {{ (facts_locate_directories + [playbook_dir, inventory_dir | default(playbook_dir, true), '.' | realpath])
     | product([facts_locate_path | expanduser]) | map('path_join') | unique | list }}
facts_unknown: >-
  {{ groups[facts_group] | map('extract', hostvars) | map('list') | flatten | unique
     | select('match', 'rocinante_') | difference(facts_known + facts_prefixed) | sort }}
# Nodes outside this run that connect to nodes within it: those in the same datacenters, and those with the same value
# of facts_common. Also the hosts with agents of those datacenters.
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
  {%- for host in facts_agents_left_out if hostvars[host].rocinante_datacenter is undefined
        or hostvars[host].rocinante_datacenter in here | map(attribute='rocinante_datacenter') -%}
  {%- set _ = found.append(host) -%}
  {%- endfor -%}
  {{ found }}
facts_read_command: [python3, -I, "-", /etc/rocinante, /var/lib/rocinante]
facts_limited_out: "{{ groups[facts_group] | reject('in', ansible_play_hosts_all) | list if facts_all_hosts | bool else [] }}"
# The input of files/compare_identity.py.
facts_reports: >-
  {%- set found = [] -%}
  {%- set limited_out = facts_limited_out -%}
  {%- for node in facts_nodes -%}
  {%- set read = hostvars[node.host].facts_stored | default({}) if node.host in ansible_play_hosts_all
                 else facts_stored_elsewhere.results | default([]) | selectattr('item', 'equalto', node.host) | first | default({}) -%}
  {%- set _ = found.append(node | combine({
        'cluster': hostvars[node.host].facts_cluster | default(hostvars[node.host].rocinante_cluster) | default(''),
        'datacenter': hostvars[node.host].facts_datacenter | default(node.datacenter),
        'report': read.stdout if read.rc | default(1) == 0 else '',
        'unreachable': node.host in limited_out and read.rc | default(1) != 0,
        'joins': node.host == facts_joining,
        'may_start_over': facts_may_start_over | bool,
        'limited_out': node.host not in ansible_play_hosts_all})) -%}
  {%- endfor -%}
  {{ found }}
# The hosts that --limit selects. An entry @FILE names a file with one pattern per line.
facts_limit_hosts: >-
  {%- set patterns = [] -%}
  {%- for entry in (ansible_limit | default('all', true)).split(',') -%}
  {%- set path = [lookup('ansible.builtin.env', 'PWD'), entry[1:]] | path_join -%}
  {%- set _ = patterns.extend(lookup('ansible.builtin.file', path).split() if entry.startswith('@') else [entry]) -%}
  {%- endfor -%}
  {{ query('ansible.builtin.inventory_hostnames', patterns | join(',')) }}
# For tasks/listen.yml.
facts_loopback: "127[.]|::1$"
facts_own_addresses: "{{ (facts_resolved.stdout_lines + [''])[0].split() }}"
facts_public_addresses: >-
  {{ facts_resolved_elsewhere.results | map(attribute='stdout', default='') | map('split') | flatten
     | intersect((facts_resolved.stdout_lines + ['', ''])[1].split()) | sort }}
# The comparison's result for this host, and the nodes outside this run that did not respond.
facts_identity: "{{ (facts_compared.stdout | default('{}') | from_json)[inventory_hostname] | default({}) }}"
facts_unreachable: >-
  {{ facts_nodes | map(attribute='host') | reject('in', ansible_play_hosts_all) | select('in', hostvars['localhost'].facts_down | default([])) | list }}
# For tasks/probe.yml. The control machine keeps the results, so that a run waits only once for a host that is down.
facts_probe_known: "{{ {'facts_probed': hostvars['localhost'].facts_probed | default([]), 'facts_down': hostvars['localhost'].facts_down | default([])} }}"
# If the host responds and only Python fails there, the message ends with the name of the missing result.
facts_probe_error: "^timed out waiting for (?!.*: 'ping'$)"
facts_probe_failures: >-
  {{ facts_probe.results | selectattr('msg', 'defined') | selectattr('msg', 'search', facts_probe_error) | map(attribute='facts_probe_host') | list }}
facts_invalid_nodes: >-
  {%- set found = [] -%}
  {%- for host in groups[facts_group] -%}
  {%- set node = hostvars[host] -%}
  {%- set ports = [node.rocinante_port | default(7400), node.rocinante_rest_port | default(7401)] | map('string') | list -%}
  {%- if node.rocinante_datacenter is undefined -%}
  {%- set _ = found.append('%s is in %s, but has no group or host variable rocinante_datacenter' | format(host, facts_group)) -%}
  {%- elif ports | select('match', '[0-9]{1,5}$') | map('int') | select('ge', 1) | select('le', 65535) | list | length < 2 -%}
  {%- set _ = found.append('%s: rocinante_port is %s and rocinante_rest_port %s; expected numbers from 1 to 65535' | format(host, *ports)) -%}
  {%- endif -%}
  {%- endfor -%}
  {{ found }}
# The result of the configure role's tasks/secrets.yml, which all hosts share.
facts_secrets: "{{ hostvars['localhost'].configure_secrets | default({}) }}"
# By itself, the command sends the node token in plaintext only to the addresses in the host's configuration.
facts_command:
  - sh
  - -c
  - '[ ! -r "$0" ] || set -- "$@" --token-file "$0"; exec rocinante "$@"'
  - /etc/rocinante/tokens
