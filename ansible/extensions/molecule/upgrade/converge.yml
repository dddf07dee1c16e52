---
- name: Configure the firewall
  hosts: gateways
  become: true
  gather_facts: false
  tasks:
    - name: Write rules that apply SNAT to client traffic and forward only tracked connections
      ansible.builtin.copy:
        content: |
          flush ruleset
          table inet gateway {
            chain input {
              type filter hook input priority 0; policy accept;
              ct state invalid socket wildcard 0 accept
              ct state invalid drop
            }
            chain forward {
              type filter hook forward priority 0; policy drop;
              ct state established accept
              ip saddr 10.81.1.13 ip daddr 10.81.0.3 ct state new tcp flags & (syn | ack) == syn accept
            }
            chain sources {
              type nat hook postrouting priority 100;
              ip saddr 10.81.1.13 ip daddr 10.81.0.3 snat ip to 10.81.1.5
            }
          }
        dest: /etc/nftables.conf
        mode: "0644"

    - name: Enable and restart nftables
      ansible.builtin.systemd_service:
        name: nftables
        enabled: true
        state: restarted

- name: Deploy the previous release
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Deploy the nodes
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml

    - name: Deploy the gateways
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: gateways.yml

- name: Start a server in the operator's network
  hosts: localhost
  gather_facts: false
  vars_files: [../inventory/group_vars/all.yml]
  tasks:
    - name: Add a separate server address, so that the route to the operator is unchanged
      ansible.builtin.command:
        cmd: ip -netns rocl-{{ lab_name }}-operator address replace 10.81.0.3/24 dev eth0
      changed_when: true

    - name: Start the server
      ansible.builtin.command:
        argv:
          - nsenter
          - --net=/run/netns/rocl-{{ lab_name }}-operator
          - "{{ lab_tool_python }}"
          - "{{ lab_source }}/tests/e2e/demo/transfer.py"
          - serve
          - 10.81.0.3
          - "8080"
      async: "{{ lab_load_s }}"
      poll: 0
      changed_when: true

- name: Prepare the client
  hosts: dc1c
  become: true
  gather_facts: false
  tasks:
    - name: Route the client's packets through the gateways instead of directly to the router
      ansible.builtin.command:
        cmd: "{{ item }}"
      loop:
        - sysctl -w net.ipv4.conf.all.accept_redirects=0 net.ipv4.conf.eth0.accept_redirects=0
        - ip route replace 10.81.0.3/32 via 10.81.1.5
      changed_when: true

    - name: Copy the download client
      ansible.builtin.copy:
        src: ../../../../tests/e2e/demo/transfer.py
        dest: /var/tmp/transfer.py
        mode: "0644"

    - name: Wait until the first gateway has the address
      ansible.builtin.command:
        cmd: ip -4 address show dev eth0
      register: verify_address
      until: "'10.81.1.5/' in verify_address.stdout"
      retries: 60
      delay: 1
      changed_when: false
      delegate_to: dc1a
