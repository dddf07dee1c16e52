apiVersion: v1
kind: Namespace
metadata:
  name: rocinante
  labels:
    # No pod in this namespace needs more privileges.
    pod-security.kubernetes.io/enforce: restricted
