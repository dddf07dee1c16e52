---
preflight_memory_mib_min: 512
preflight_disk_mib_min: 2048
preflight_supported:
  - Debian 12
  - Debian 13
  - Ubuntu 24
preflight_architectures: [x86_64]
