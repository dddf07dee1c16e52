---
argument_specs:
  main:
    short_description: Verifies that a host can run Rocinante
    description:
      - Changes nothing. All datacenters are checked before any host is changed.
      - Warns if NTP does not synchronize the clock, and if a port of the node is an ephemeral port that is not reserved.
    options: &options
      preflight_memory_mib_min:
        type: int
        default: 512
        description: The minimum memory of a host, in MiB. All flows are held in memory.
      preflight_disk_mib_min:
        type: int
        default: 2048
        description: The minimum free space on the data disk, in MiB. Below 512 MiB a node rejects writes.
      preflight_supported:
        type: list
        elements: str
        default: [Debian 12, Debian 13, Ubuntu 24]
        description: The supported distributions with their major version.
      preflight_architectures:
        type: list
        elements: str
        default: [x86_64]
        description: The supported architectures, as C(uname -m) prints them.
  platform:
    short_description: Verifies that the distribution and the architecture are supported
    description: Part of C(main). Also run on a host without a node, before the package is first installed.
    options: *options
