---
membership_node: "{{ facts_nodes | selectattr('host', 'equalto', membership_host) | first }}"
membership_others: "{{ facts_peers | rejectattr('host', 'equalto', membership_host) | list }}"
membership_cluster: "{{ membership_others | map(attribute='endpoint') | join(',') }}"
# The host that sends the commands, as the others have chosen it. The new host has no credentials yet.
membership_asker: >-
  {{ (membership_others | map(attribute='host') | map('extract', hostvars) | selectattr('facts_asker', 'defined') | first).facts_asker }}
membership_known: "{{ (membership_found.stdout | from_json).members | selectattr('endpoint', 'equalto', facts_node.endpoint) | list }}"
membership_votes: "{{ membership_known | rejectattr('learner') | length > 0 }}"
