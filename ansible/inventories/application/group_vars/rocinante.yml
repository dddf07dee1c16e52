---
# Your own callers. rocinante_secure adds those of the operator and the agents.
rocinante_access:
  - name: deploy
    secret: "{{ vault_deploy_token }}"
    may: ["backends: write web", "backends: write mqtt"]
