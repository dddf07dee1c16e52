---
galaxy_info:
  description: Deploys the affinity agent for nginx, Envoy or Caddy
  standalone: false
dependencies: []
