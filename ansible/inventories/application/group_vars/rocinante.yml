---
rocinante_tls: true
rocinante_tokens: ["{{ vault_node_token }}"]
# Each caller may use only its own services. Nodes of 0.7.0 reject the permissions `sessions` and `backends`.
rocinante_access:
  - name: proxies
    secret: "{{ vault_proxy_token }}"
    may: ["sessions: write web"]
  - name: gateways
    secret: "{{ vault_gateway_token }}"
    # `rocinante agent conntrack` prints the zone of its group, here `edge`.
    may: ["flows: write zone 54883", "sessions: write mqtt"]
  - name: deploy
    secret: "{{ vault_deploy_token }}"
    may: ["backends: write web", "backends: write mqtt"]
