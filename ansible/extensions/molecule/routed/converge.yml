---
- name: Install the user's application
  hosts: dc1_app:dc2_app
  become: true
  gather_facts: false
  tasks:
    - name: Install the echo server
      ansible.builtin.import_tasks: ../tasks/install_echo.yml

- name: Prepare the user's part of the gateways
  hosts: rocinante_gateways
  become: true
  gather_facts: false
  tasks:
    - name: Shorten the time for which a UDP flow counts for a drain
      ansible.builtin.command:
        cmd: sysctl net.netfilter.nf_conntrack_udp_timeout_stream=20 net.netfilter.nf_conntrack_udp_timeout=20
      changed_when: true

    - name: Shorten it for a TCP connection that closes after a move
      ansible.builtin.copy:
        content: |
          net.netfilter.nf_conntrack_tcp_timeout_close_wait = 20
          net.netfilter.nf_conntrack_tcp_timeout_fin_wait = 20
        dest: /etc/sysctl.d/10-lab.conf
        mode: "0644"

- name: Deploy both datacenters
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Write the manual's router configuration with the lab's sessions
      ansible.builtin.copy:
        content: |
          {{ lookup('ansible.builtin.file', lab_source ~ '/docs/examples/bird-router.conf')
             | replace('10.1.1.1;', '10.81.0.1;') | regex_replace('(?m)^protocol bgp .*$', '') }}
          {{ lookup('ansible.builtin.file', '../files/router.conf') }}
        dest: "{{ lab_directory }}/router.conf"
        mode: "0644"

    - name: Start BGP on the router
      ansible.builtin.command:
        cmd: nsenter --net=/run/netns/rocl-{{ lab_name }}-router {{ item }}
      loop:
        - sysctl net.ipv4.fib_multipath_hash_policy=1
        - nice -n -10 bird -c {{ lab_directory }}/router.conf -s {{ lab_directory }}/router.ctl
      changed_when: true

    - name: Deploy the nodes and the gateways in one run
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml
        run_prints: ["Next: nothing to do", "Web UI of dc2: https://10.81.3.11:7401/"]
        run_omits: [Write the configuration with plaintext disabled]

    - name: Get the login token and the CA
      ansible.builtin.import_tasks: ../tasks/credentials.yml

    - name: Wait until the links are live
      ansible.builtin.uri:
        url: https://{{ item }}:7401/readyz?links
        ca_path: "{{ lab_authority }}"
        use_proxy: false
      loop: [10.81.1.11, 10.81.3.11]
      register: routed_links
      until: routed_links.status == 200
      retries: 60
      delay: 1

    - name: Wait for the routes
      ansible.builtin.import_tasks: ../tasks/route.yml
      vars:
        route_hops: [10.81.1.12, 10.81.1.13]
