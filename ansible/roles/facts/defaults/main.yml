---
# The inventory group that contains the nodes of all datacenters.
facts_group: rocinante
facts_compare: true
facts_all_hosts: false
facts_joining: ""
facts_writes_config: "{{ facts_all_hosts }}"
facts_may_start_over: false
facts_probe_timeout_s: 10
