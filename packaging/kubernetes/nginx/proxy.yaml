apiVersion: apps/v1
kind: Deployment
metadata:
  name: nginx
spec:
  replicas: 2
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  selector:
    matchLabels: {app.kubernetes.io/name: nginx}
  template:
    metadata:
      labels: {app.kubernetes.io/name: nginx}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # Longer than worker_shutdown_timeout in nginx.conf, so that the agent stops after the last connection.
      terminationGracePeriodSeconds: 3600
      securityContext:
        runAsNonRoot: true
        # The agent's files in the shared volumes belong to this group.
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: nginx}
      initContainers:
        - name: generate
          image: rocinante
          imagePullPolicy: IfNotPresent
          command:
            - sh
            - -ec
            - rocinante proxy config nginx --agent 127.0.0.1:8082 --routes-dir /routes >/generated/rocinante.conf
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: agent, mountPath: /etc/rocinante, readOnly: true}
            - {name: generated, mountPath: /generated}
        # A native sidecar (Kubernetes 1.29 or later): it starts before nginx and stops after it.
        - name: agent
          image: rocinante
          imagePullPolicy: IfNotPresent
          restartPolicy: Always
          args: [agent, affinity, --quiet, --state-dir, /var/lib/rocinante, --use-last-valid, --routes-dir, /routes,
                 --listen, "127.0.0.1:8082", --metrics, "0.0.0.0:9082"]
          # Restarts a frozen agent. Unlike /ready, this path also succeeds while the cluster is down.
          livenessProbe:
            httpGet: {path: /status, port: 9082}
            initialDelaySeconds: 60
            timeoutSeconds: 10
            failureThreshold: 3
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: ROCINANTE_CLUSTER
              value: rocinante-clients.$(NAMESPACE).svc:35001
            - name: ROCINANTE_TOKEN
              valueFrom: {secretKeyRef: {name: rocinante-nginx, key: token}}
          # nginx starts once the agent has the cluster's sessions, or without them after 30 s.
          lifecycle:
            postStart:
              exec:
                command: [sh, -c, "rocinante agent affinity ready --wait 30 || true"]
          resources:
            requests: {cpu: 100m, memory: 128Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: agent, mountPath: /etc/rocinante, readOnly: true}
            - {name: run, mountPath: /run/rocinante-affinity}
            - {name: state, mountPath: /var/lib/rocinante}
            - {name: routes, mountPath: /routes}
      containers:
        - name: nginx
          # The stop signal of this image is SIGQUIT, after which nginx serves its open connections until they end.
          image: nginx:1.28
          command: [nginx, -e, stderr, -c, /etc/nginx/site/nginx.conf]
          # New connections arrive until every host has removed the pod from the service.
          lifecycle:
            preStop:
              exec:
                command: [sleep, "10"]
          ports:
            - {name: http, containerPort: 8080}
          readinessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 2
          resources:
            requests: {cpu: 100m, memory: 64Mi}
          securityContext:
            runAsUser: 101
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: site, mountPath: /etc/nginx/site, readOnly: true}
            - {name: generated, mountPath: /etc/nginx/generated, readOnly: true}
            - {name: routes, mountPath: /routes, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: agent
          configMap: {name: affinity}
        - name: site
          configMap: {name: nginx}
        - {name: generated, emptyDir: {}}
        - {name: routes, emptyDir: {}}
        - {name: run, emptyDir: {}}
        - {name: state, emptyDir: {}}
        - {name: tmp, emptyDir: {}}
---
# A drain of hosts keeps one nginx running.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: nginx
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: nginx}
---
apiVersion: v1
kind: Service
metadata:
  name: nginx
spec:
  type: LoadBalancer
  selector: {app.kubernetes.io/name: nginx}
  ports:
    - {name: http, port: 80, targetPort: http}
