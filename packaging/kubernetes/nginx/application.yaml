apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
spec:
  replicas: 3
  strategy:
    # An old pod stops getting new users only when its replacement is ready.
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  selector:
    matchLabels: {app.kubernetes.io/name: web}
  template:
    metadata:
      labels: {app.kubernetes.io/name: web}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # The deadline of a drain. Users who are still on the pod after two hours are logged out.
      terminationGracePeriodSeconds: 7200
      securityContext:
        runAsNonRoot: true
        runAsUser: 101
        # Grants read access to the hook's files.
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: web
          # Replace the image and the command with your application. The image needs sh and curl.
          image: nginx:1.28
          command: [nginx, -e, stderr, -c, /etc/demo/demo.conf]
          env:
            - name: POD_IPS
              valueFrom: {fieldRef: {fieldPath: status.podIPs}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: ROCINANTE_REST
              value: rocinante-clients.$(NAMESPACE).svc:8001
          # The application gets its stop signal only when the hook has returned. The arguments are the service and the
          # port in services.yaml, and the container's log.
          lifecycle:
            preStop:
              exec:
                command: [sh, /etc/pre-stop/pre-stop.sh, web, "8000", /proc/1/fd/1]
          ports:
            - {name: http, containerPort: 8000}
          readinessProbe:
            httpGet: {path: /, port: http}
            periodSeconds: 2
            timeoutSeconds: 5
          resources:
            requests: {cpu: 50m, memory: 64Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: pre-stop, mountPath: /etc/pre-stop, readOnly: true}
            - {name: demo, mountPath: /etc/demo, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: pre-stop
          projected:
            defaultMode: 0440
            sources:
              - configMap: {name: pre-stop}
              # The token needs the permission `backends: read web`.
              - secret: {name: rocinante-tls, items: [{key: ca.crt, path: authority.crt}]}
              - secret: {name: rocinante-pre-stop, items: [{key: token, path: token}]}
        - name: demo
          configMap: {name: demo}
        - name: tmp
          emptyDir: {}
---
# A drain of hosts keeps pods ready for new users.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: web
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: web}
---
# Do not set publishNotReadyAddresses: a terminating pod would stay in DNS, and keep getting new users.
apiVersion: v1
kind: Service
metadata:
  name: web
spec:
  clusterIP: None
  selector: {app.kubernetes.io/name: web}
  ports:
    - {name: http, port: 8000, targetPort: http}
