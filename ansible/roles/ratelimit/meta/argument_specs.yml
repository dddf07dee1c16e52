---
argument_specs:
  main:
    short_description: Deploys the global rate limit agent for Envoy or nginx
    description:
      - Does not manage the proxy or its configuration. See docs/limits.md for the required lines.
      - Fails unless the host's agents are connected and ready afterwards.
    options:
      ratelimit_limits:
        type: str
        default: limits.yaml
        description: The limits file on the control machine. An invalid file is rejected.
      ratelimit_listen:
        type: str
        default: ""
        description: >-
          The address or Unix socket on which the agent listens for the proxy. If empty, it is
          /run/rocinante-proxy/ratelimit/http, but an agent that already listens on 127.0.0.1:8081 stays there.
      ratelimit_options:
        type: str
        default: ""
        description: Additional options of `rocinante agent ratelimit`.
