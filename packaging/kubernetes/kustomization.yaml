# kubectl apply -k packaging/kubernetes deploys three nodes; see docs/kubernetes.md. Variants: secured/ adds TLS and
# access tokens, haproxy/ adds two load balancers that share their stick tables, nginx/ adds an application whose
# rolling updates log nobody out, and monitoring/ is for the Prometheus operator.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [base]
