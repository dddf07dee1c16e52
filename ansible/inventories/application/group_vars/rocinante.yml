---
# Your own callers. The collection adds those of the agents.
rocinante_access:
  - name: deploy
    secret: "{{ vault_deploy_token }}"
    may: ["backends: write web", "backends: write mqtt"]
