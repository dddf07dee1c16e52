---
galaxy_info:
  description: Verifies that a host can run Rocinante
  standalone: false
dependencies: []
