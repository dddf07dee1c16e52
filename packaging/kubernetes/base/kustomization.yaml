apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
# The addresses in rocinante.yaml also contain the namespace.
namespace: rocinante
resources: [namespace.yaml, account.yaml, services.yaml, statefulset.yaml, budget.yaml]
# The name includes a hash of the content, so a changed file triggers a rolling restart.
configMapGenerator:
  - name: rocinante-config
    files: [rocinante.yaml]
images:
  - name: rocinante
    newName: rocinante
    newTag: latest
