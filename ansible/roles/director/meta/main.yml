---
galaxy_info:
  description: Configures a host as an IPVS director with connection failover
  standalone: false
dependencies: []
