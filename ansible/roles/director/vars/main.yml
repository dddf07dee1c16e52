---
# Not services.yaml, which belongs to the affinity agent of the same host.
director_services_file: /etc/rocinante/director-services.yaml
