---
galaxy_info:
  description: Removes the package, its units, tokens, keys and configuration from a host
  standalone: false
dependencies: []
