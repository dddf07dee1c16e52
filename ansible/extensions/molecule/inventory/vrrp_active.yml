---
rocinante_gateways:
  hosts:
    dc1b: {ansible_host: 10.81.1.12, rocinante_gateway_priority: 110}
