# envoy.yaml
static_resources:
  listeners:
  - address: {socket_address: {address: 127.0.0.1, port_value: 8080}}
    filter_chains:
    - filters:
      - name: http
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: web
          early_header_mutation_extensions:    # without this, a client could reach any address
          - name: remove_backend
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.http.early_header_mutation.header_mutation.v3.HeaderMutation
              mutations: [{remove: x-affinity-backend}]
          route_config:
            virtual_hosts:
            - name: web
              domains: ["*"]
              routes:
              - match: {prefix: /, headers: [{name: x-affinity-backend, present_match: true}]}
                route: {cluster: assigned}
              - match: {prefix: /}
                route: {cluster: fallback}
          http_filters:
          # The site's authentication filters belong here.
          - name: affinity
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.filters.http.ext_authz.v3.ExtAuthz
              failure_mode_allow: true
              clear_route_cache: true
              allowed_headers: {patterns: [{exact: cookie}]}    # or the service's header
              http_service:
                server_uri: {uri: affinity, cluster: affinity, timeout: 1s}
                path_prefix: /route/web
                authorization_response: {allowed_upstream_headers: {patterns: [{exact: x-affinity-backend}]}}
          - name: router
            typed_config: {"@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router}
  clusters:
  - name: assigned
    type: ORIGINAL_DST
    lb_policy: CLUSTER_PROVIDED
    original_dst_lb_config: {use_http_header: true, http_header_name: x-affinity-backend}
  - name: affinity
    load_assignment:
      cluster_name: affinity
      endpoints:
      - lb_endpoints:
        - endpoint: {address: {socket_address: {address: 127.0.0.1, port_value: 8082}}}
  - name: fallback
    load_assignment:
      cluster_name: fallback
      endpoints:
      - lb_endpoints:
        - endpoint: {address: {socket_address: {address: 10.0.0.5, port_value: 8000}}}
        - endpoint: {address: {socket_address: {address: 10.0.0.6, port_value: 8000}}}
