---
# One datacenter, after the first host has replaced the second.
rocinante:
  children:
    dc1:
      vars:
        rocinante_datacenter: dc1
      hosts:
        dc1a: {ansible_host: 10.81.1.11}
        dc1c: {ansible_host: 10.81.1.13}
        dc1d: {ansible_host: 10.81.1.14}
