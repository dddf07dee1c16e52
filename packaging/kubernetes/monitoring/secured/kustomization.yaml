# Use together with ../ for ../../secured. Prometheus trusts the cluster's CA, and presents the token in the secret
# rocinante-metrics.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: PodMonitor, name: rocinante}
    patch: |
      - op: replace
        path: /spec/podMetricsEndpoints/0
        value:
          port: rest
          path: /metrics
          scheme: https
          tlsConfig: {ca: {secret: {name: rocinante-tls, key: ca.crt}}, serverName: rocinante-clients.rocinante.svc}
          authorization: {credentials: {name: rocinante-metrics, key: token}}
