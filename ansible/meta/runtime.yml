---
requires_ansible: ">=2.17.0"
action_groups:
  backends: [backend, backend_info]
