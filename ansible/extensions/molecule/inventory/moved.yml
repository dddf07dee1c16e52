---
# One datacenter, after the fourth host has replaced the first.
rocinante:
  children:
    dc1:
      vars:
        rocinante_datacenter: dc1
      hosts:
        dc1b: {ansible_host: 10.81.1.12}
        dc1c: {ansible_host: 10.81.1.13}
        dc1d: {ansible_host: 10.81.1.14}
