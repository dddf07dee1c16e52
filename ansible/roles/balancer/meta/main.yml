---
galaxy_info:
  description: Deploys the agent that shares HAProxy's stick tables
  standalone: false
dependencies: []
