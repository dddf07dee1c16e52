apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: rocinante
spec:
  # The job is called "rocinante", which the alerts expect.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {app.kubernetes.io/name: rocinante}
  podMetricsEndpoints:
    - port: rest
      path: /metrics
      scheme: https
      tlsConfig: {ca: {secret: {name: rocinante-tls, key: ca.crt}}, serverName: rocinante-clients.rocinante.svc}
      authorization: {credentials: {name: rocinante-metrics, key: token}}
