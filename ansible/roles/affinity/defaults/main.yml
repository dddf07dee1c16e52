---
affinity_services: services.yaml
affinity_listen: 127.0.0.1:8082
affinity_options: ""
affinity_proxy: ""
affinity_proxy_files: {}
affinity_proxy_options: ""
affinity_probe: []
