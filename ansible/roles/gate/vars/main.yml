---
gate_endpoints: "{{ facts_peers | rejectattr('host', 'in', gate_except) | map(attribute='endpoint') | join(',') }}"
gate_serving: >-
  {{ gate_all | selectattr('answered') | rejectattr('role', 'equalto', 'not_ready') | selectattr('leader') | map(attribute='name') | list }}
gate_ignored: >-
  {{ gate_except + (facts_peers | rejectattr('name', 'in', gate_serving) | map(attribute='host') | list if gate_majority else []) }}
gate_peers: "{{ facts_peers | rejectattr('host', 'in', gate_ignored) | list }}"
gate_all: "{{ (gate_status.stdout | default('{}', true) | from_json).nodes | default([]) }}"
gate_nodes: >-
  {{ gate_all | rejectattr('name', 'in', facts_peers | selectattr('host', 'in', gate_ignored) | map(attribute='name')) | list }}
gate_responding: "{{ gate_nodes | selectattr('answered') | list }}"
# An ignored node may still be the leader until it is removed.
gate_leaders: "{{ gate_all | selectattr('answered') | selectattr('role', 'equalto', 'leader') | list }}"
gate_alarms: >-
  {%- set found = [] -%}
  {%- for node in gate_responding -%}
  {%- for alarm in node.alarms -%}
  {%- set _ = found.append(node.name ~ ': ' ~ alarm) -%}
  {%- endfor -%}
  {%- endfor -%}
  {{ found }}
# Ansible evaluates a variable again at each use, so this template reads each one once.
gate_problems: >-
  {%- set nodes, peers, alarms = gate_nodes, gate_peers, gate_alarms -%}
  {%- set responding = nodes | selectattr('answered') | list -%}
  {%- set unresponsive = nodes | rejectattr('answered') | map(attribute='name') | list -%}
  {{ (['no node responds, or none has a leader: ' ~ gate_status.stderr | default('')] if gate_status.rc != 0 else [])
     + (['no response from ' ~ unresponsive | join(', ')] if unresponsive else [])
     + (['nodes that are only in the cluster or only in the inventory: '
         ~ nodes | map(attribute='name') | symmetric_difference(peers | map(attribute='name')) | join(', ')]
        if nodes | map(attribute='name') | symmetric_difference(peers | map(attribute='name')) else [])
     + (['not ready: ' ~ responding | selectattr('role', 'equalto', 'not_ready') | map(attribute='name') | join(', ')]
        if responding | selectattr('role', 'equalto', 'not_ready') else [])
     + (['the nodes do not agree on one leader']
        if gate_leaders | length != 1
        or responding | map(attribute='leader') | unique | length != 1
        or responding | map(attribute='term') | unique | length != 1 else [])
     + (['behind by more than ' ~ gate_lag_max ~ ' entries: '
         ~ responding | selectattr('applied', 'lt', (responding | map(attribute='commit') | max) - gate_lag_max)
         | map(attribute='name') | join(', ')]
        if responding and responding | selectattr('applied', 'lt', (responding | map(attribute='commit') | max) - gate_lag_max)
        else [])
     + (['alarms: ' ~ alarms | join('; ')
         ~ (' (site.yml replaces the certificates)' if alarms | select('search', 'the certificate ends') else '')]
        if alarms and not gate_allow_alarms else [])
     + (['only ' ~ peers | length ~ ' of ' ~ facts_peers | length ~ ' nodes serve and are in this run. If a host has returned after a'
         ~ ' rotation left it out, run site.yml first']
        if gate_majority and peers | length * 2 <= facts_peers | length else [])
     + (['a cluster of ' ~ nodes | length ~ ' cannot lose a node without losing its quorum']
        if gate_spare and nodes | length < 3 else []) }}
