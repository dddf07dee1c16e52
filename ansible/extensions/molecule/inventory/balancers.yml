---
# One datacenter of two nodes, which are also load balancers and rate-limited front ends. The nodes require tokens.
rocinante:
  vars:
    rocinante_tokens: [nodes-0123456789abcdef]
    rocinante_access:
      - name: agents
        # Hashes of agents-0123456789abcdef and others-0123456789abcdef, from `rocinante access token agents --of FILE`.
        token: [95a5b8d04b6682c98590195cfa51ae6c93f80321e6f49dfd82de3b12bb1886ad, 5b9266352ddd4de8dafd7edcb3359a91bcef11fd0e07abea4fad02f2b10a7bad]
        may: "sticks: write"
  children:
    dc1:
      vars:
        rocinante_datacenter: dc1
      hosts:
        dc1a: {ansible_host: 10.81.1.11}
        dc1b: {ansible_host: 10.81.1.12}
load_balancers:
  vars:
    agent_token: agents-0123456789abcdef
    balancer_sums: {web: everywhere}
  hosts:
    dc1a: {}
    dc1b: {}
rate_limits:
  vars:
    agent_token: agents-0123456789abcdef
    ratelimit_limits: "{{ lab_source }}/ansible/extensions/molecule/balancers/files/limits.yaml"
    ratelimit_listen: 127.0.0.1:8083
  hosts:
    dc1a: {}
    dc1b: {}
