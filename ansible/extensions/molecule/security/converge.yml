---
- name: Configure HAProxy
  hosts: load_balancers
  become: true
  gather_facts: false
  tasks:
    - name: Configure two backend servers that respond with their names
      ansible.builtin.copy:
        content: |
          global
            localpeer {{ inventory_hostname }}
            stats socket /run/haproxy-stats.sock
          defaults
            mode http
            timeout connect 5s
            timeout client 30s
            timeout server 30s
          peers cluster
            peer {{ inventory_hostname }} 127.0.0.1:10000
            peer rocinante 127.0.0.1:35010
          frontend web
            bind :80
            stick-table type ip size 1m expire 5m store http_req_cnt peers cluster
            http-request track-sc0 src
            http-response set-header everywhere %[src,table_http_req_cnt(everywhere)]
            default_backend app
          backend everywhere
            stick-table type ip size 1m expire 5m store http_req_cnt peers cluster
          backend app
            balance roundrobin
            stick-table type ip size 1m expire 30m peers cluster
            stick on src
            server s1 127.0.0.1:8081
            server s2 127.0.0.1:8082
          listen s1
            bind 127.0.0.1:8081
            http-request return status 200 content-type text/plain string s1
          listen s2
            bind 127.0.0.1:8082
            http-request return status 200 content-type text/plain string s2
        dest: /etc/haproxy/haproxy.cfg
        mode: "0644"

    - name: Restart HAProxy
      ansible.builtin.systemd_service:
        name: haproxy
        enabled: true
        state: restarted

- name: Deploy the nodes and the agents
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Deploy the nodes
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml

    - name: Deploy the HAProxy agents
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: load_balancers.yml

    - name: Deploy the rate limit agents
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: rate_limits.yml

    - name: Deploy the affinity agent
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: sticky_sessions.yml

- name: Start a sniffer manually
  hosts: dc1d
  become: true
  gather_facts: false
  tasks:
    - name: Enable and start the sniffer
      ansible.builtin.systemd_service:
        name: rocinante-sniffer@lo
        enabled: true
        state: started
