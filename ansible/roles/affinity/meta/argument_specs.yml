---
argument_specs:
  main:
    short_description: Deploys the affinity agent for nginx, Envoy or Caddy
    description:
      - With affinity_proxy, also manages the proxy's generated files. It never installs the proxy, or changes your site.
      - Does not copy the CA file of a service with TLS.
      - Fails unless the host's agents are connected and ready afterwards, which an unreadable CA or stale proxy files prevent.
    options:
      affinity_services:
        type: raw
        default: services.yaml
        description: The services file on the control machine, or a mapping of the services. Invalid ones are rejected.
      affinity_listen:
        type: str
        default: ""
        description: >-
          The loopback address or Unix socket on which the agent listens for the proxy. If empty, it is
          /run/rocinante-proxy/affinity/http. Without affinity_proxy, an agent that already listens on 127.0.0.1:8082 stays there.
      affinity_options:
        type: str
        default: ""
        description: Additional options of `rocinante agent affinity`.
      affinity_proxy:
        type: str
        default: ""
        choices: ["", nginx, caddy, envoy]
        description: >-
          The proxy whose files the role generates, validates, activates and tests. It is also the name of its systemd unit.
          If empty, the role only warns when the proxy needs new files.
      affinity_proxy_files:
        type: dict
        default: {}
        description: >-
          The path of each generated file, by nginx's part (upstreams, stream, script), by caddy, or by envoy and lua.
          If empty, the role writes the files that the services need to their default paths.
      affinity_proxy_options:
        type: str
        default: ""
        description: Additional options of `rocinante proxy config`.
      affinity_probe:
        type: list
        elements: str
        default: []
        description: >-
          URLs of your site that use the agent and return a success or a redirect. Each host requests them from its own
          proxy. Required for Caddy.
