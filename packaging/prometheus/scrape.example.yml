# An excerpt for prometheus.yml with the nodes' REST addresses and the rules. The rules and the dashboard expect this
# job name.
# The Ansible collection generates the job from the inventory: playbooks/prometheus.yml.
rule_files: [rocinante.rules.yml]
scrape_configs:
  - job_name: rocinante
    scrape_interval: 15s
    # In the metrics of a link, datacenter is the remote one. The target's label must not replace it.
    honor_labels: true
    # Remove these two lines for a cluster without TLS.
    scheme: https
    tls_config: {ca_file: /etc/prometheus/rocinante/authority.crt}
    # Remove this line for a cluster without tokens. The file has mode 0600, and belongs to the user of Prometheus:
    #   rocinante access token prometheus --may metrics --save /etc/prometheus/rocinante/token >> access.yaml
    authorization: {credentials_file: /etc/prometheus/rocinante/token}
    static_configs:
      - targets: ["10.1.0.11:7401", "10.1.0.12:7401", "10.1.0.13:7401"]
        labels: {datacenter: dc1}
      - targets: ["[2001:db8:2::11]:7401", "[2001:db8:2::12]:7401", "[2001:db8:2::13]:7401"]
        labels: {datacenter: dc2}
