---
galaxy_info:
  description: Waits until the node's datacenter is healthy, and fails on timeout
  standalone: false
dependencies: []
