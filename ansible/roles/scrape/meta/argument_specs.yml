---
argument_specs:
  main:
    short_description: Writes the Prometheus scrape configuration for the nodes and agents of the inventory
    description:
      - Runs on a Prometheus host, after the facts role ran for at least one node.
      - Writes C(scrape.yml) with the jobs, the target lists, the CAs that the nodes trust, and the token.
      - It does not edit C(prometheus.yml) or reload Prometheus.
    options:
      scrape_directory:
        type: str
        default: /etc/prometheus/rocinante
        description: The absolute path of the directory for the files.
      scrape_owner:
        type: str
        default: prometheus
        description: The user that runs Prometheus. Only this user can read the token.
      scrape_token:
        type: str
        no_log: true
        default: ""
        description: An access token with the C(metrics) permission. Required if the nodes require tokens.
