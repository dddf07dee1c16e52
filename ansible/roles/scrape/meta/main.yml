---
galaxy_info:
  description: Writes the Prometheus scrape configuration for the nodes and agents of the inventory
  standalone: false
dependencies: []
