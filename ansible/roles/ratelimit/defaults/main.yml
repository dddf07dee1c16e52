---
ratelimit_limits: limits.yaml
ratelimit_listen: ""
ratelimit_options: ""
