# Enables TLS on every port and access tokens. Requires two secrets (see docs/kubernetes.md): rocinante-tls (ca.crt,
# tls.crt and tls.key, as created by cert-manager) and rocinante-tokens (tokens).
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: rocinante
resources: [../base]
configMapGenerator:
  - name: rocinante-config
    behavior: replace
    files: [rocinante.yaml]
patches:
  - target: {kind: StatefulSet, name: rocinante}
    path: secrets.yaml
