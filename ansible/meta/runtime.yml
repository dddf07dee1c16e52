---
requires_ansible: ">=2.22.0"
action_groups:
  backends: [backend, backend_info]
