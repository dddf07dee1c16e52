---
galaxy_info:
  description: Installs the package unless another version is installed
  standalone: false
dependencies: []
