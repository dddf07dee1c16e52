---
# Not services.yaml, which belongs to the affinity agent of the same host.
gateway_services_file: /etc/rocinante/gateway-services.yaml
gateway_services_text: "{{ (lookup('rocinante.cluster.services', 'gateway_services') if gateway_services else '') | string }}"
gateway_listen: "{{ gateway_services_text | rocinante.cluster.listen_addresses }}"
gateway_announces: "{{ gateway_return_addresses is truthy or gateway_bgp is truthy }}"
gateway_files:
  /etc/sysctl.d/60-rocinante-gateway.conf: "{{ lookup('ansible.builtin.template', 'sysctl.conf.j2') }}"
  /etc/bird/bird.conf: "{{ lookup('ansible.builtin.template', 'bird.conf.j2') if gateway_bgp else '' }}"
  /etc/systemd/networkd.conf.d/rocinante-gateway.conf: "{{ lookup('ansible.builtin.template', 'networkd.conf.j2') if gateway_announces else '' }}"
gateway_keepalived_files:
  /etc/keepalived/keepalived.conf: "{{ lookup('ansible.builtin.template', 'keepalived.conf.j2') if gateway_addresses else '' }}"
# The input of the module balancer_host.
gateway_request:
  kind: gateway
  services: "{{ gateway_services_text | string }}"
  options: "{{ lookup('ansible.builtin.template', 'agent.default.j2') }}"
  files: "{{ gateway_files | combine(gateway_keepalived_files if gateway_manage_keepalived | bool else {}) }}"
  settings:
    announces: "{{ gateway_announces }}"
    listen: "{{ gateway_listen }}"
