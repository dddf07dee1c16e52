---
# Three nodes that require tokens, and two load balancers with rate limits. The second has no node.
rocinante:
  vars:
    rocinante_tokens: [first-0123456789abcdef]
    rocinante_tls: false
    rocinante_access:
      - name: agents
        # Hashes of agents-0123456789abcdef and others-0123456789abcdef, from `rocinante access token agents --of FILE`.
        token: [95a5b8d04b6682c98590195cfa51ae6c93f80321e6f49dfd82de3b12bb1886ad, 5b9266352ddd4de8dafd7edcb3359a91bcef11fd0e07abea4fad02f2b10a7bad]
        may: ["sticks: write", "flows: write"]
  children:
    dc1:
      vars:
        rocinante_datacenter: dc1
      hosts:
        dc1a: {ansible_host: 10.81.1.11}
        dc1b: {ansible_host: 10.81.1.12}
        dc1c: {ansible_host: 10.81.1.13}
load_balancers:
  vars:
    agent_token: agents-0123456789abcdef
    balancer_sums: {web: everywhere}
  hosts:
    dc1a: {}
    dc1d: {ansible_host: 10.81.1.14}
rate_limits:
  vars:
    agent_token: agents-0123456789abcdef
    ratelimit_listen: 127.0.0.1:8083
  hosts:
    dc1a: {}
    dc1d: {}
sticky_sessions:
  vars:
    rocinante_affinity_services: "{{ lab_source }}/ansible/extensions/molecule/files/services.yaml"
    rocinante_affinity_listen: 127.0.0.1:8084
  hosts:
    dc1d: {}
