# Runs the pods with their volumes but without a node, to restore a backup into them. See docs/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../base]
patches:
  - target: {kind: StatefulSet, name: rocinante}
    path: idle.yaml
