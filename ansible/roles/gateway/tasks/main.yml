---
- name: Prepare the host for an agent
  ansible.builtin.import_role:
    name: agent

- name: Gather network facts for gateway_interface
  ansible.builtin.setup:
    gather_subset: ["!all", "!min", network]

- name: Install keepalived and its dependencies
  ansible.builtin.import_role:
    name: install
    tasks_from: programs
  vars:
    install_apt_names: "{{ ['keepalived', 'curl', 'iproute2', 'kmod'] + (['nftables'] if gateway_services else []) }}"

- name: Install the services
  ansible.builtin.include_role:
    name: agent
    tasks_from: services
  vars:
    agent_services_option: gateway_services
    agent_services_command: [rocinante, agent, conntrack, check]
    agent_services_file: "{{ gateway_services_file }}"
  when: gateway_services is truthy

- name: Load nf_conntrack at boot, before the sysctl settings are applied
  ansible.builtin.copy:
    content: "nf_conntrack\n"
    dest: /etc/modules-load.d/rocinante-gateway.conf
    owner: root
    group: root
    mode: "0644"

- name: Load nf_conntrack
  ansible.builtin.command:
    cmd: modprobe nf_conntrack
    creates: /proc/sys/net/netfilter/nf_conntrack_tcp_loose

- name: Write the sysctl settings
  ansible.builtin.copy:
    content: |
      # Written by the gateway role. A packet of a flow that is not installed yet must not create a new entry. All
      # connections report events, and survive while two gateways briefly hold the address.
      net.ipv4.ip_forward = 1
      net.netfilter.nf_conntrack_tcp_loose = 0
      net.netfilter.nf_conntrack_events = 1
      net.netfilter.nf_conntrack_tcp_be_liberal = 1
    dest: /etc/sysctl.d/60-rocinante-gateway.conf
    owner: root
    group: root
    mode: "0644"

- name: Read the current sysctl values
  ansible.builtin.command:
    argv:
      - sysctl
      - --values
      - net.ipv4.ip_forward
      - net.netfilter.nf_conntrack_tcp_loose
      - net.netfilter.nf_conntrack_events
      - net.netfilter.nf_conntrack_tcp_be_liberal
  register: gateway_kernel
  changed_when: false
  failed_when: false
  check_mode: false

- name: Apply the sysctl settings if the current values differ
  ansible.builtin.command:
    cmd: sysctl --load=/etc/sysctl.d/60-rocinante-gateway.conf
  changed_when: true
  when: gateway_kernel.stdout_lines != ['1', '0', '1', '1']

- name: Write the agent's options
  ansible.builtin.template:
    src: agent.default.j2
    dest: /etc/default/rocinante-conntrack
    owner: root
    group: root
    mode: "0644"

- name: Enable and start the agent
  ansible.builtin.import_role:
    name: agent
    tasks_from: start
  vars:
    agent_unit: rocinante-conntrack

# The rules outlast the agent. The file goes last, so that the next run completes an interrupted one.
- name: Remove the rules and the file of the former services
  ansible.builtin.shell:
    cmd: nft 'add table inet rocinante_services; delete table inet rocinante_services' && rm {{ gateway_services_file }}
    removes: "{{ gateway_services_file }}"
  when: gateway_services is falsy

- name: Validate keepalived's configuration in check mode
  ansible.builtin.include_role:
    name: facts
    tasks_from: valid
  vars:
    facts_valid_command: [keepalived, --config-test, --use-file]
    facts_valid_text: "{{ lookup('ansible.builtin.template', 'keepalived.conf.j2') }}"
  when: ansible_check_mode

- name: Write keepalived's configuration
  ansible.builtin.template:
    src: keepalived.conf.j2
    dest: /etc/keepalived/keepalived.conf
    owner: root
    group: root
    mode: "0644"
    validate: keepalived --config-test --use-file=%s
  register: gateway_keepalived

- name: Enable and start keepalived
  ansible.builtin.systemd_service:
    name: keepalived
    enabled: true
    state: "{{ 'reloaded' if gateway_keepalived is changed else 'started' }}"
  when: not ansible_check_mode

- name: Verify the agents
  ansible.builtin.import_role:
    name: agent
    tasks_from: verify
