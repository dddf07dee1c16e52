---
galaxy_info:
  description: Backs up a datacenter to a file on the control machine
  standalone: false
dependencies: []
