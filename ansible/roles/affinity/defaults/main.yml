---
affinity_services: services.yaml
affinity_listen: ""
affinity_options: ""
affinity_proxy: ""
affinity_proxy_files: {}
affinity_proxy_options: ""
affinity_probe: []
