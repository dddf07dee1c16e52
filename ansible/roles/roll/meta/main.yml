---
galaxy_info:
  description: Applies an action to one node while the cluster keeps serving
  standalone: false
dependencies: []
