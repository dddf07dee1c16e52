---
- name: Prepare the host for an agent
  ansible.builtin.import_role:
    name: agent

- name: Verify that the gateway has an address
  ansible.builtin.fail:
    msg: "{{ inventory_hostname }} needs rocinante_gateway_addresses for VRRP, or rocinante_gateway_return_addresses for routing"
  when: gateway_addresses is falsy and gateway_return_addresses is falsy

- name: Gather network facts
  ansible.builtin.setup:
    gather_subset: ["!all", "!min", network]

- name: Install the programs that the gateway needs
  ansible.builtin.import_role:
    name: install
    tasks_from: programs
  vars:
    install_apt_names: >-
      {{ ['iproute2', 'kmod'] + (['curl'] if gateway_addresses else []) + (['nftables'] if gateway_services else [])
         + (['keepalived'] if gateway_addresses and gateway_manage_keepalived | bool else []) + (['bird2'] if gateway_bgp else []) }}

- name: Change and verify the gateway
  ansible.builtin.import_role:
    name: agent
    tasks_from: balancer
  vars:
    agent_request: "{{ gateway_request }}"
