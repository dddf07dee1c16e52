# /etc/envoy/envoy.yaml
static_resources:
  listeners:
  - address: {socket_address: {address: 0.0.0.0, port_value: 80}}
    filter_chains:
    - name: site
      # Keep your transport_socket for TLS.
      filters:
      - name: http
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: site
          use_remote_address: true
          normalize_path: true    # without these two, /./admin and //admin pass a route that refuses /admin
          merge_slashes: true
          upgrade_configs: [{upgrade_type: websocket}]
          route_config:
            virtual_hosts:
            - name: site
              domains: ["*"]
              routes:
              # Keep your other routes.
              - match: {prefix: /}
                metadata: {filter_metadata: {rocinante: {service: web}}}
                route: {cluster: rocinante_web, timeout: 0s}
          http_filters:
          # The site's authentication filters belong here.
          - name: rocinante
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.filters.http.lua.v3.Lua
              clear_route_cache: false
              default_source_code: {filename: /etc/envoy/rocinante.lua}
          - name: router
            typed_config: {"@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router}
