# Example: two HAProxy pods, each with an agent sidecar, that share a stick table through the cluster in ../base.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: rocinante
resources: [deployment.yaml]
configMapGenerator:
  - name: haproxy
    files: [haproxy.cfg]
images:
  - name: rocinante
    newName: rocinante
    newTag: latest
