---
galaxy_info:
  description: Gathers the facts about all nodes that the other roles use
  standalone: false
dependencies: []
