# Example: an application behind two nginx pods, whose rolling updates log nobody out. It uses the cluster in ../base.
# See docs/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: rocinante
resources: [proxy.yaml, application.yaml]
configMapGenerator:
  - name: nginx
    files: [nginx.conf]
  - name: affinity
    files: [services.yaml]
  - name: pre-stop
    files: [pre-stop.sh]
  - name: demo
    files: [demo.conf]
images:
  - name: rocinante
    newName: rocinante
    newTag: latest
