---
# Two hosts with nginx and the application. One also has the only node, so an upgrade is an outage of the cluster too.
rocinante:
  vars:
    rocinante_datacenter: dc1
    rocinante_allow_downtime: true
    rocinante_tokens: [anonymous]
    rocinante_access:
      - {name: proxies, secret: proxies-0123456789abcdef, may: "flows: write"}
  hosts:
    dc1a: {ansible_host: 10.81.1.11}
app:
  hosts:
    dc1a: {}
    dc1b: {ansible_host: 10.81.1.12}
rocinante_sticky_sessions:
  children:
    app: {}
  vars:
    rocinante_agent_token: proxies-0123456789abcdef
    rocinante_agent_before_tasks: ../tasks/hook_before.yml
    rocinante_agent_after_tasks: ../tasks/hook_after.yml
    rocinante_affinity_proxy: nginx
    rocinante_affinity_probe: [http://shop.example.com/]
    rocinante_affinity_services:
      shop: {cookie: route, issued: true, ttl: 10s, backends: [{group: app, port: "{{ sessions_port | default(8000) }}"}]}
      blog: {cookie: sid, learned: true, backends: [{group: app, port: 8000}]}
      api: {header: X-Tenant, backends: [{group: app, port: 8000}]}
