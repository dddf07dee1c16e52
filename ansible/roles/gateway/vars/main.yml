---
# Not services.yaml, which belongs to the affinity agent of the same host.
gateway_services_file: /etc/rocinante/gateway-services.yaml
