---
rocinante_affinity_proxy: nginx
rocinante_affinity_services:
  web:
    cookie: route
    issued: true
    check: {path: /health}
    backends:
      - {group: app, port: 8000, weightVariable: app_weight}
