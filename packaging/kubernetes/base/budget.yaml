# A drain waits until the previously evicted node has caught up.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: rocinante
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: rocinante}
