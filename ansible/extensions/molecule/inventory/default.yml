---
# The lab's hosts for the README, which has its own inventory: three nodes, two gateways, and two backends.
all:
  vars:
    lab_service: 10.81.1.10
    lab_clone: "{{ lab_directory }}/clone"
    lab_operator: ["{{ lab_clone }}/operator", ansible-playbook, --inventory=../hosts.yml]
    clients_options: [--port=1883, --tcp-only, --visiting=2]
nodes:
  hosts:
    dc1a: {ansible_host: 10.81.1.11}
    dc1b: {ansible_host: 10.81.1.12}
    dc1c: {ansible_host: 10.81.1.13}
balancers:
  hosts:
    dc1d: {ansible_host: 10.81.1.14}
    dc1e: {ansible_host: 10.81.1.15}
brokers:
  vars: {echo_port: 1883}
  hosts:
    dc1f: {ansible_host: 10.81.1.16, broker_address: 10.81.1.21}
    dc1g: {ansible_host: 10.81.1.17, broker_address: 10.81.1.22}
