---
rocinante:
  hosts:
    dc1d: {rocinante_datacenter: dc1}
