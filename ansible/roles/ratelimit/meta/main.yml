---
galaxy_info:
  description: Deploys the global rate limit agent for Envoy or nginx
  standalone: false
dependencies: []
