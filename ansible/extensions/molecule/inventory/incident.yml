---
# A shared inventory with host names. dc1d runs only an agent, and the mail gateway does not exist.
all:
  vars:
    incident_secrets: old
    # From `rocinante access token NAME --of FILE`, for NAME-caller-0123456789abcdef.
    incident_hashes:
      old: e126169138e8a7f5531b6e3ddf90ab84ed3fb27289240749fc63f1163440cecb
      new: 8088acdaeda2595fd3e0fd9a7cc673b18b5097a2a8f314cbaaae8121a6618ad5
      writer: d5f4b306e974539ec7a65f48faacf3d0b010f322b7955b67e248c9223703c34b
rocinante:
  vars:
    rocinante_address: "{{ inventory_hostname }}"
    rocinante_tls: true
    rocinante_tls_names: ["{{ ansible_host }}"]
    rocinante_tokens: ["{{ incident_secrets }}-node-0123456789abcdef"]
    rocinante_access:
      - {name: application, token: "{{ incident_hashes[incident_secrets] }}", may: "keys: write"}
      - {name: writer, token: "{{ incident_hashes.writer }}", may: "keys: write"}
  children:
    dc1:
      vars:
        rocinante_datacenter: dc1
      hosts:
        dc1a: {ansible_host: 10.81.1.11}
        dc1b: {ansible_host: 10.81.1.12}
        dc1c: {ansible_host: 10.81.1.13}
    dc2:
      vars:
        rocinante_datacenter: dc2
      hosts:
        dc2a: {ansible_host: 10.81.2.11}
rocinante_sticky_sessions:
  vars:
    rocinante_datacenter: dc1
    rocinante_agent_token: "{{ incident_secrets }}-node-0123456789abcdef"
    rocinante_affinity_services: ../files/services.yaml
  hosts:
    dc1a: {}
    dc1d: {ansible_host: 10.81.1.14}
gateways:
  hosts:
    mail: {ansible_host: 10.81.1.99}
