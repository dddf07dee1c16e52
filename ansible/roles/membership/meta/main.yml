---
galaxy_info:
  description: Adds this host to the running cluster of its datacenter
  standalone: false
dependencies: []
