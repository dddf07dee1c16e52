# Gives each pod a stable DNS name: rocinante-0.rocinante, …
apiVersion: v1
kind: Service
metadata:
  name: rocinante
spec:
  clusterIP: None
  # The nodes must find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: rocinante}
  ports:
    - {name: grpc, port: 35001, targetPort: grpc}
    - {name: rest, port: 8001, targetPort: rest}
---
# For clients and agents. Routes to any ready node, from which they discover the others.
apiVersion: v1
kind: Service
metadata:
  name: rocinante-clients
spec:
  selector: {app.kubernetes.io/name: rocinante}
  ports:
    - {name: grpc, port: 35001, targetPort: grpc}
    - {name: rest, port: 8001, targetPort: rest}
