typed_per_filter_config:
  envoy.filters.http.ratelimit:
    "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimitPerRoute
    rate_limits:
      - actions: [{request_headers: {header_name: x-user, descriptor_key: user}}]
        hits_addend: {number: 0}
      - actions: [{request_headers: {header_name: x-user, descriptor_key: user}}]
        hits_addend: {format: "%RESP(x-tokens)%"}
        apply_on_stream_done: true
