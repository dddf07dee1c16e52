---
argument_specs:
  main:
    short_description: Deploys the affinity agent for nginx, Envoy or Caddy
    description:
      - Does not manage the proxy or its configuration. See docs/sessions.md for the required lines.
      - Does not copy the CA file of a service with TLS.
      - Fails unless the host's agents are connected and ready afterwards, which an unreadable CA or stale proxy files prevent.
    options:
      affinity_services:
        type: str
        default: services.yaml
        description: The services file on the control machine. An invalid file is rejected.
      affinity_listen:
        type: str
        default: 127.0.0.1:8082
        description: The loopback address or Unix socket on which the agent listens for the proxy.
      affinity_options:
        type: str
        default: ""
        description: Additional options of `rocinante agent affinity`.
