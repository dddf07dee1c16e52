---
membership_node: "{{ facts_nodes | selectattr('host', 'equalto', membership_host) | first }}"
membership_others: "{{ facts_peers | rejectattr('host', 'equalto', membership_host) | list }}"
membership_cluster: "{{ membership_others | map(attribute='endpoint') | join(',') }}"
# The host that runs the commands, as selected on the existing members. The new host has no credentials yet.
membership_delegate: >-
  {{ (membership_others | map(attribute='host') | map('extract', hostvars) | selectattr('facts_asker', 'defined') | first).facts_asker }}
membership_known: "{{ (membership_found.stdout | from_json).members | selectattr('endpoint', 'equalto', facts_node.endpoint) | list }}"
membership_is_voter: "{{ membership_known | rejectattr('learner') | length > 0 }}"
membership_identity: "{{ facts_identity | default({}) }}"
# The node would also find its data under an earlier name.
membership_directories: "{{ (['/var/lib/rocinante/' ~ facts_node.name] + membership_identity.directories | default([])) | unique }}"
membership_lists: >-
  {{ hostvars[facts_asker].membership_responses.results | selectattr('rc', 'defined') | selectattr('rc', 'equalto', 0)
     | map(attribute='stdout') | map('from_json') | list }}
