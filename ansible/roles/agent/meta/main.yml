---
galaxy_info:
  description: Prepares a host for an agent, and installs the access token that its agents share
  standalone: false
dependencies: []
