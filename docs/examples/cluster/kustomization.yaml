apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [rocinante/packaging/kubernetes/base, rocinante/packaging/kubernetes/haproxy]
images: [{name: rocinante, newName: registry.example.net/rocinante, newTag: "1"}]
replicas: [{name: rocinante, count: 3}]
