---
galaxy_info:
  description: Writes the cluster configuration file, and starts the node if it is stopped
  standalone: false
dependencies: []
