---
argument_specs:
  main:
    short_description: Refuses a host that Rocinante cannot run on, before anything is changed
    description:
      - Changes nothing. All datacenters are looked at before the first host is touched.
      - Warns if NTP does not synchronize the clock, and if a port of the node is an ephemeral port that is not reserved.
    options:
      preflight_memory_mib_min:
        type: int
        default: 512
        description: The least memory of a host, in MiB. All flows are in memory.
      preflight_disk_mib_min:
        type: int
        default: 2048
        description: The least free room where the data will be, in MiB. Below 512 MiB a node refuses writes.
      preflight_supported:
        type: list
        elements: str
        default: [Debian 12, Debian 13, Ubuntu 24]
        description: Distributions with their major version.
