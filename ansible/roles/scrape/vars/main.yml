---
scrape_node_authority: /etc/rocinante/tls/authority.crt
scrape_nodes: >-
  {{ groups['rocinante'] | map('extract', hostvars) | selectattr('facts_nodes', 'defined') | map(attribute='facts_nodes')
     | first | default([]) }}
scrape_tls_hosts: >-
  {%- set hosts = [] -%}
  {%- for host in groups['rocinante'] if hostvars[host].rocinante_tls | default(false) | string | lower != 'false' -%}
  {%- set _ = hosts.append(host) -%}
  {%- endfor -%}
  {{ hosts }}
# Nodes that have no anonymous caller.
scrape_token_hosts: >-
  {%- set hosts = [] -%}
  {%- for host in groups['rocinante'] if 'anonymous' not in hostvars[host].rocinante_tokens | default(['anonymous'])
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
scrape_authorities: >-
  {{ scrape_trusted.results | selectattr('content', 'defined') | map(attribute='content') | map('b64decode') | join('\n')
     | regex_findall('-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----') | unique | list }}
