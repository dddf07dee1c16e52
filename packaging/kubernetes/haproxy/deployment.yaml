apiVersion: apps/v1
kind: Deployment
metadata:
  name: haproxy
spec:
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/name: haproxy}
  template:
    metadata:
      labels: {app.kubernetes.io/name: haproxy}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: haproxy}
      # A native sidecar (Kubernetes 1.29 or later): it starts before the other containers and stops after them.
      initContainers:
        - name: agent
          image: rocinante
          imagePullPolicy: IfNotPresent
          restartPolicy: Always
          args: [agent, haproxy, --quiet]
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: ROCINANTE_CLUSTER
              value: rocinante-clients.$(NAMESPACE).svc:35001
            - name: ROCINANTE_TOKEN
              valueFrom: {secretKeyRef: {name: rocinante-haproxy, key: token}}
          # HAProxy starts once the agent has the cluster's tables, or without them after 15 s.
          lifecycle:
            postStart:
              exec:
                command: [sh, -c, "rocinante agent haproxy ready --wait 15 || true"]
          resources:
            requests: {cpu: 100m, memory: 128Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: run, mountPath: /run/rocinante-haproxy}
      containers:
        - name: haproxy
          image: haproxy:3.0
          securityContext:
            runAsUser: 99
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          ports:
            - {name: http, containerPort: 8080}
          readinessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 2
          resources:
            requests: {cpu: 100m, memory: 128Mi}
          volumeMounts:
            - {name: config, mountPath: /usr/local/etc/haproxy, readOnly: true}
      volumes:
        - name: run
          emptyDir: {}
        - name: config
          configMap: {name: haproxy}
---
# A drain keeps one HAProxy running.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: haproxy
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: haproxy}
---
apiVersion: v1
kind: Service
metadata:
  name: haproxy
spec:
  type: LoadBalancer
  # HAProxy sees the clients' own addresses.
  externalTrafficPolicy: Local
  selector: {app.kubernetes.io/name: haproxy}
  ports:
    - {name: http, port: 80, targetPort: http}
