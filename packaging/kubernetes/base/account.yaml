# A pod may only read the desired replica count and record that the cluster has been bootstrapped.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: rocinante
automountServiceAccountToken: false
---
# The bootstrap record, written by `rocinante pod`. It prevents a node that lost its volume from forming a new cluster.
apiVersion: v1
kind: ConfigMap
metadata:
  name: rocinante
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: rocinante
rules:
  - apiGroups: [apps]
    resources: [statefulsets]
    resourceNames: [rocinante]
    verbs: [get]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [rocinante]
    verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: rocinante
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: rocinante
subjects:
  - kind: ServiceAccount
    name: rocinante
