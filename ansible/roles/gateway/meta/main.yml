---
galaxy_info:
  description: Configures a host as a gateway with connection failover
  standalone: false
dependencies: []
