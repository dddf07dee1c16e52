---
# Used with one of the inventories that list the nodes. dc1e never has a node.
rocinante:
  vars:
    rocinante_tls: true
    rocinante_tokens: [nodes-0123456789abcdef]
    rocinante_address: "{{ ansible_host | regex_replace('^10[.]81[.]([0-9]+)[.]([0-9]+)$', 'fd81:0:0:\\1::\\2') }}"
rate_limits:
  vars:
    rocinante_agent_token: nodes-0123456789abcdef
  hosts:
    dc1a: {ansible_host: 10.81.1.11}
    dc1e: {ansible_host: 10.81.1.15}
