---
# Whose members are the nodes of all datacenters.
facts_group: rocinante
