- match: {prefix: /}
  metadata: {filter_metadata: {rocinante: {service: web}}}
  response_headers_to_add: [{header: {key: x-affinity-backend, value: "%UPSTREAM_REMOTE_ADDRESS%"}}]
  route: {cluster: app}
