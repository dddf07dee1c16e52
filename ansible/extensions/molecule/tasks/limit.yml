---
# Checks a rate limit agent from end to end, independently of the playbooks' own check. limit_user must be new.
- name: Verify that the agent allows one request and rejects the next
  ansible.builtin.uri:
    url: "http://{{ ratelimit_listen | default('agent') }}/limit/shop?user={{ limit_user }}-{{ inventory_hostname }}"
    unix_socket: "{{ omit if ratelimit_listen is defined else '/run/rocinante-proxy/ratelimit/http' }}"
    status_code: "{{ item }}"
  become: true
  loop: [200, 429]

- name: Wait until the cluster has the counter
  ansible.builtin.command:
    argv: [rocinante, limit, get, shop.user, "user={{ limit_user }}-{{ inventory_hostname }}", --output, json]
  register: limit_counters
  until: (limit_counters.stdout | from_json) | map(attribute='used') | list == [1]
  retries: 30
  delay: 1
  changed_when: false
  delegate_to: dc1a
