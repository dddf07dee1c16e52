---
rocinante_affinity_proxy: nginx
# Users keep their backend while the agent is down.
rocinante_affinity_proxy_options: --fallback --no-guess
rocinante_affinity_services:
  web:
    cookie: route
    issued: true
    check: {path: /health}
    backends:
      - {group: app, port: 8000, weightVariable: app_weight}
