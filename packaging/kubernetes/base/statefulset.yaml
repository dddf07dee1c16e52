apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: rocinante
spec:
  # Membership follows `kubectl scale`. Use 3 or 5. 0 stops the cluster; resume it with the previous count.
  replicas: 3
  serviceName: rocinante
  # Start all pods together, because none of the first three is ready without a quorum. Updates are still rolling.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: rocinante}
  template:
    metadata:
      labels: {app.kubernetes.io/name: rocinante}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "8001"
        prometheus.io/scheme: https
        prometheus.io/path: /metrics
    spec:
      serviceAccountName: rocinante
      automountServiceAccountToken: true
      # Otherwise Kubernetes injects variables like ROCINANTE_CLIENTS_PORT.
      enableServiceLinks: false
      # On scale-down a pod first leaves the cluster (up to 60 s), then stops (up to 45 s).
      terminationGracePeriodSeconds: 150
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # One node per host, if there are enough hosts. Tainted hosts (control plane, failed) are not counted.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: {app.kubernetes.io/name: rocinante}
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: rocinante}
      containers:
        - name: node
          image: rocinante
          imagePullPolicy: IfNotPresent
          args: [pod]
          env:
            - name: ROCINANTE_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: ROCINANTE_ADDRESS
              value: $(ROCINANTE_NAME).rocinante.$(NAMESPACE).svc
            # All addresses of the pod; "::" if pods have IPv6.
            - name: ROCINANTE_LISTEN
              value: 0.0.0.0
          ports:
            - {name: grpc, containerPort: 35001}
            - {name: rest, containerPort: 8001}
          # /livez responds immediately, even while the node loads its data, which takes minutes for many millions of
          # flows.
          startupProbe:
            httpGet: {path: /livez, port: rest, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 900
          # A node that is catching up is live, but not ready.
          livenessProbe:
            httpGet: {path: /livez, port: rest, scheme: HTTPS}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          # Ready only once the node has caught up, because readiness allows the next pod to be restarted.
          readinessProbe:
            httpGet: {path: "/readyz?caught_up", port: rest, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 2
          resources:
            # Under load a node needs a dedicated core.
            requests: {cpu: 500m, memory: 1Gi}
            limits: {memory: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/rocinante}
            - {name: config, mountPath: /etc/rocinante, readOnly: true}
            # The REST API spools request bodies above 1 MiB to a file.
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: config
          projected:
            # The secret must not be world-readable.
            defaultMode: 0440
            sources:
              - configMap: {name: rocinante-config}
              # The pods wait until you have created it: see docs/kubernetes.md.
              - secret: {name: rocinante, items: [{key: rocinante.secret, path: rocinante.secret}]}
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
