static_resources:
  listeners:
    - address: {socket_address: {address: 127.0.0.1, port_value: 8080}}
      filter_chains:
        - filters:
            - name: envoy.filters.network.http_connection_manager
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: shop
                route_config:
                  virtual_hosts:
                    - name: shop
                      domains: ["*"]
                      rate_limits:
                        - actions: [{request_headers: {header_name: x-user, descriptor_key: user}}]
                      routes: [{match: {prefix: "/"}, route: {cluster: app}}]
                http_filters:
                  - name: envoy.filters.http.header_mutation  # keeps only the first of repeated headers
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.header_mutation.v3.HeaderMutation
                      mutations:
                        request_mutations:
                          - append: {header: {key: x-user, value: "%REQ(x-user)%"}, append_action: OVERWRITE_IF_EXISTS}
                  - name: envoy.filters.http.ratelimit
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimit
                      domain: shop
                      enable_x_ratelimit_headers: DRAFT_VERSION_03
                      rate_limit_service:
                        transport_api_version: V3
                        grpc_service: {envoy_grpc: {cluster_name: limits}}
                  - name: envoy.filters.http.router
                    typed_config: {"@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router}
  clusters:
    - name: app
      type: STATIC
      load_assignment:
        cluster_name: app
        endpoints:
          - lb_endpoints: [{endpoint: {address: {socket_address: {address: 127.0.0.1, port_value: 8000}}}}]
    - name: limits
      type: STATIC
      typed_extension_protocol_options:
        envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
          "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
          explicit_http_config: {http2_protocol_options: {}}
      health_checks:
        - timeout: 1s
          interval: 1s
          no_traffic_interval: 1s  # otherwise an agent that starts after Envoy is unused for a minute
          unhealthy_threshold: 1
          healthy_threshold: 1
          grpc_health_check: {}
      load_assignment:
        cluster_name: limits
        endpoints:
          - lb_endpoints: [{endpoint: {address: {pipe: {path: /run/rocinante-proxy/ratelimit/http}}}}]
          - priority: 1  # backup: another host's agent, with --listen 192.0.2.22:8081
            lb_endpoints: [{endpoint: {address: {socket_address: {address: 192.0.2.22, port_value: 8081}}}}]
