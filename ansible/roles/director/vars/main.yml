---
# Not services.yaml, which belongs to the affinity agent of the same host.
director_services_file: /etc/rocinante/director-services.yaml
director_files:
  /etc/sysctl.d/60-rocinante-director.conf: "{{ lookup('ansible.builtin.template', 'sysctl.conf.j2') }}"
# The input of the module balancer_host, which appends the virtual servers of the services.
director_request:
  kind: director
  services: "{{ (lookup('rocinante.cluster.services', 'director_services') if director_services else '') | string }}"
  options: "{{ lookup('ansible.builtin.template', 'agent.default.j2') }}"
  files: >-
    {{ director_files
       | combine({'/etc/keepalived/keepalived.conf': lookup('ansible.builtin.template', 'keepalived.conf.j2')} if director_addresses else {}) }}
  settings:
    method: "{{ director_method }}"
