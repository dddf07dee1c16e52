---
agent_directory: /etc/rocinante
agent_written_by: "# Written by Ansible from agent_token: it will be replaced."
agent_token_text: |
  {{ agent_written_by }}
  {{ 'ROCINANTE_TOKEN=' ~ agent_used_token if agent_used_token | length > 0 else '' }}
# The generated caller of this host. An agent of a cluster outside the inventory must not get its token.
agent_caller: "{{ hostvars['localhost'].configure_secrets.agents[inventory_hostname] | default({}) if agent_peers else {} }}"
# Without the CAs that a token may include, because the agents follow the host's CA file through a rotation.
agent_own_token: "{{ (agent_token | string).partition('.MII')[0] }}"
# Other collections use the name agent_token too.
agent_used_token: "{{ agent_caller.token if agent_caller and not rocinante_agent_token | default('') else agent_own_token }}"
agent_lacks_permissions: "{{ agent_caller | length > 0 and agent_permissions | default([]) | difference(agent_caller.may) | length > 0 }}"
agent_script: "{{ lookup('ansible.builtin.file', 'host_agents.py') }}"
agent_virtual_addresses: >-
  {{ ((gateway_addresses | default([]) if facts_group_prefix ~ 'gateways' in group_names else [])
      + (director_addresses | default([]) if facts_group_prefix ~ 'directors' in group_names else []))
     | selectattr('address', 'defined') | map(attribute='address') | list }}
agent_holder_problems: "{{ query('rocinante.cluster.holder_problems') }}"
# Exists while the unit is running.
agent_affinity_invocation: /run/systemd/units/invocation:rocinante-affinity.service
agent_has_hooks: "{{ (agent_before_tasks ~ agent_after_tasks) | length > 0 }}"
agent_hook_directories: ["{{ inventory_dir | default(playbook_dir, true) }}", "{{ '.' | realpath }}", "{{ playbook_dir }}"]
# Whether the tasks before a restart have run without those after it, also in an earlier run.
agent_is_paused: "{{ agent_paused | default(agent_state.paused) }}"
agent_stopped_advice: >-
  No further host was changed.{{ ' rocinante_agent_after_tasks has not run for this one.' if agent_is_paused else '' }}
  {{ 'It may be evacuated until a run succeeds.' if agent_is_evacuated else '' }}
  Fix the cause, then run this again.
agent_has_node: "{{ 'rocinante' in group_names }}"
agent_has_config: "{{ agent_state.config | length > 0 or agent_cluster.stat.exists | default(false) }}"
agent_version_matches: "{{ install_mismatch | default('') | length == 0 }}"
agent_nodes: "{{ groups['rocinante'] | default([]) | reject('equalto', agent_removed_host) | list }}"
agent_node_datacenters: "{{ agent_nodes | map('extract', hostvars, 'rocinante_datacenter') | map('string') | list }}"
agent_installed_cluster: "{{ (agent_state.config | default('{}', true) | from_yaml).artifact.cluster | default({}) }}"
# Includes a file that was copied from a node.
agent_owns_config: "{{ not agent_state.config or agent_state.config is match('# Written by Ansible') }}"
# Empty if the host uses a cluster that is not in the inventory, or if the inventory is ambiguous.
agent_datacenter: "{{ rocinante_datacenter | default(agent_installed_datacenter if agent_nodes and agent_installed_cluster else agent_only_datacenter) }}"
agent_only_datacenter: "{{ agent_node_datacenters[0] if agent_node_datacenters | unique | length == 1 else '' }}"
agent_installed_datacenter: >-
  {{ agent_installed_cluster.datacenter | default('dc1') if agent_installed_cluster.name | default('') == agent_cluster_name else '' }}
agent_cluster_name: "{{ hostvars[agent_nodes[0]].rocinante_settings.name | default(hostvars[agent_nodes[0]].rocinante_cluster) }}"
agent_peers: "{{ agent_nodes | zip(agent_node_datacenters) | selectattr(1, 'equalto', agent_datacenter | string) | map('first') | list }}"
# The nodes of the host's datacenter that this play has inspected. A removed node has outdated files.
agent_peer_states: >-
  {{ agent_peers | select('in', ansible_play_batch) | map('extract', hostvars) | selectattr('agent_state', 'defined')
     | map(attribute='agent_state') | selectattr('has_node') | list }}
# Whether tasks/cluster.yml would change nothing.
agent_follows_source: >-
  {{ agent_state.files_are_public and agent_state.authority == agent_source.authority
     and (not agent_owns_config or agent_state.config == lookup('ansible.builtin.template', 'rocinante.yaml.j2')) }}
agent_inventory_tokens: "{{ hostvars[(agent_peers + [inventory_hostname])[0]].rocinante_tokens | default([]) }}"
# A new node token is in the inventory before rotate_secrets.yml makes the nodes accept it.
agent_token_is_early: >-
  {{ agent_token in agent_inventory_tokens and agent_source | length > 0 and agent_token | hash('sha256') not in agent_source.accepted_tokens }}
agent_forwarding_units: [rocinante-conntrack, rocinante-ipvs]
agent_forwards: "{{ agent_state.units | intersect(agent_forwarding_units) | length > 0 }}"
# Whether this run or an earlier one may have evacuated the host.
agent_is_evacuated: "{{ agent_evacuated | default(agent_state.evacuated) }}"
# The host that moves the traffic. For a cluster outside the inventory, that is the agent's own.
agent_mover: >-
  {{ (agent_peers | reject('in', hostvars['localhost'].facts_down | default([]))
      | reject('in', agent_hosts_without_node) | list + [inventory_hostname]) | first }}
agent_hosts_without_node: >-
  {{ agent_peers | map('extract', hostvars) | selectattr('agent_state', 'defined') | rejectattr('agent_state.has_node')
     | map(attribute='inventory_hostname') | list }}
agent_kinds:
  - {group: gateways, role: gateway, unit: rocinante-conntrack}
  - {group: directors, role: director, unit: rocinante-ipvs}
  - {group: load_balancers, role: balancer, unit: rocinante-haproxy}
  - {group: rate_limits, role: ratelimit, unit: rocinante-ratelimit}
  - {group: sticky_sessions, role: affinity, unit: rocinante-affinity}
agent_host_kinds: >-
  {{ agent_kinds | selectattr('group', 'in', group_names | intersect(facts_agent_groups) | map('regex_replace', '^rocinante_', '') | list) | list }}
# A group with the prefix certainly means Rocinante's hosts, so site.yml runs their roles. In another group, the agent
# must be deployed already, and the inventory must set an option of its role: otherwise it may be maintained by hand.
agent_selected_roles: >-
  {%- set roles = [] -%}
  {%- for kind in agent_host_kinds
        if facts_group_prefix or kind.unit in agent_state.units and agent_inventory_options | select('match', kind.role ~ '_') | list -%}
  {%- set _ = roles.append(kind.role) -%}
  {%- endfor -%}
  {{ roles }}
# The options of the agents' roles that are set for this host, without the prefix.
agent_inventory_options: "{{ facts_prefixed | map('regex_replace', '^rocinante_', '') | select('in', hostvars[inventory_hostname]) | list }}"
