---
affinity_services: services.yaml
affinity_listen: 127.0.0.1:8082
affinity_options: ""
