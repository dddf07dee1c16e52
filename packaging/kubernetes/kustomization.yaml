# kubectl apply -k packaging/kubernetes deploys three nodes; see docs/kubernetes.md. Additions: haproxy/ has two
# load balancers that share their stick tables, nginx/ has an application whose rolling updates log nobody out, and
# monitoring/ is for the Prometheus operator.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [base]
