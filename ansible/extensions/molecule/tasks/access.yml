---
- name: Verify from the operator's network that the nodes accept only the new secrets
  ansible.builtin.uri:
    url: https://{{ hostvars[item.0].ansible_host }}:7401/v1/kv/incident
    method: PUT
    body: "1"
    headers: "{{ {'Authorization': 'Bearer ' ~ item.1 ~ '-0123456789abcdef'} if item.1 else {} }}"
    ca_path: "{{ lab_authority }}"
    use_proxy: false
    status_code: "{{ 200 if item.1 is match('new') else 401 }}"
  loop: "{{ access_hosts | product(['', 'old-node', 'old-caller', 'new-node', 'new-caller']) | list }}"

- name: Verify that the nodes trust only the new CA
  ansible.builtin.slurp:
    src: /etc/rocinante/tls/authority.crt
  become: true
  delegate_to: "{{ item }}"
  loop: "{{ access_hosts }}"
  register: access_trusted
  failed_when: access_old_authority in access_trusted.content | b64decode
