---
affinity_services_text: "{{ lookup('rocinante.cluster.services', 'affinity_services') | string }}"
affinity_address: "{{ affinity_listen or (not affinity_proxy and affinity_port.stdout) or '/run/rocinante-proxy/affinity/http' }}"
# The input of the module balancer_host.
affinity_request:
  kind: "{{ 'proxy' if affinity_proxy else 'affinity' }}"
  services: "{{ affinity_services_text | string }}"
  options: |
    # Written by the affinity role. Read by rocinante-affinity.service.
    AFFINITY_OPTIONS=--listen {{ affinity_address }}{{ ' ' ~ affinity_options if affinity_options else '' }}
  settings:
    proxy: "{{ affinity_proxy }}"
    files: "{{ affinity_proxy_files }}"
    options: "{{ affinity_proxy_options }}"
    probe: "{{ [affinity_probe] | flatten }}"
    protocols: >-
      {{ (affinity_services_text | from_yaml).services.values() | map(attribute='protocol', default='http') | unique | sort
         if affinity_proxy == 'nginx' else [] }}
