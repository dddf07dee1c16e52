---
scrape_used_token: "{{ scrape_token or facts_secrets.scrape_token }}"
scrape_nodes: >-
  {{ groups['rocinante'] | map('extract', hostvars) | selectattr('facts_nodes', 'defined') | map(attribute='facts_nodes')
     | first | default([]) }}
scrape_tls_hosts: "{{ facts_secrets.nodes | dict2items | rejectattr('value.tls', 'equalto', 'false') | map(attribute='key') | list }}"
# Nodes that have no anonymous caller.
scrape_token_hosts: >-
  {%- set hosts = [] -%}
  {%- for host in groups['rocinante'] if 'anonymous' not in hostvars[host].rocinante_tokens | default([])
        + hostvars[host].rocinante_access | default([]) | map(attribute='name') | list -%}
  {%- set _ = hosts.append(host) -%}
  {%- endfor -%}
  {{ hosts }}
# For each kind of agent: its inventory group, and the variable with its command-line options.
scrape_agents:
  - {name: conntrack, group: gateways, options: gateway_options}
  - {name: haproxy, group: load_balancers, options: balancer_options}
  - {name: ipvs, group: directors, options: director_options}
  - {name: ratelimit, group: rate_limits, options: ratelimit_options}
  - {name: affinity, group: sticky_sessions, options: affinity_options}
scrape_authorities: "{{ facts_secrets.nodes.values() | map(attribute='authority') | unique | join }}"
