---
- name: Verify session affinity across both load balancers
  hosts: dc1d
  become: true
  gather_facts: false
  vars:
    verify_first: http://10.81.1.11/
    verify_second: http://10.81.1.14/
    verify_table: |
      import socket
      stats = socket.socket(socket.AF_UNIX)
      stats.connect("/run/haproxy-stats.sock")
      stats.sendall(b"show table app\n")
      print(stats.makefile().read())
  tasks:
    - name: Wait until both HAProxy instances are connected
      ansible.builtin.command:
        cmd: rocinante agent haproxy status -o json
      register: verify_agent
      until: verify_agent.rc == 0 and (verify_agent.stdout | from_json).load_balancers == 1
      retries: 60
      delay: 1
      changed_when: false
      delegate_to: "{{ item }}"
      loop: "{{ groups.load_balancers }}"

    - name: Assign the first server to another client on the first load balancer
      ansible.builtin.uri:
        url: "{{ verify_first }}"
        return_content: true
      register: verify_other
      delegate_to: dc1a

    - name: Send a request to the first load balancer, which selects the second server
      ansible.builtin.uri:
        url: "{{ verify_first }}"
        return_content: true
      register: verify_here

    - name: Wait until the client's entry reaches the second load balancer  # a request now would select another server
      ansible.builtin.command:
        argv: [python3, -c, "{{ verify_table }}"]
      register: verify_known
      until: "'key=10.81.1.14 ' in verify_known.stdout"
      retries: 60
      delay: 1
      changed_when: false

    - name: Send a request to the second load balancer, where round robin would select the wrong server
      ansible.builtin.uri:
        url: "{{ verify_second }}"
        return_content: true
      register: verify_there
      until: verify_there.everywhere | int >= 2
      retries: 30
      delay: 1

    - name: Restart both HAProxy instances
      ansible.builtin.systemd_service:
        name: haproxy
        state: restarted
      delegate_to: "{{ item }}"
      loop: "{{ groups.load_balancers }}"

    - name: Wait until the first load balancer has resynchronized its tables
      ansible.builtin.command:
        argv: [python3, -c, "{{ verify_table }}"]
      register: verify_after
      until: "'key=10.81.1.14 ' in verify_after.stdout"
      retries: 60
      delay: 1
      changed_when: false
      delegate_to: dc1a

    - name: Send another request to the first load balancer
      ansible.builtin.uri:
        url: "{{ verify_first }}"
        return_content: true
      register: verify_again

    - name: Verify that the client stayed on its server
      ansible.builtin.assert:
        that:
          - verify_here.content != verify_other.content
          - verify_there.content == verify_here.content
          - verify_again.content == verify_here.content
        fail_msg: "{{ [verify_other.content, verify_here.content, verify_there.content, verify_again.content] }}"

- name: Verify that a rate limit applies across both front ends
  hosts: dc1d
  become: true
  gather_facts: false
  vars:
    verify_limit: http://127.0.0.1:8083/limit/shop?user=ann
  tasks:
    - name: Exhaust the limit on the first front end
      ansible.builtin.uri:
        url: "{{ verify_limit }}"
      delegate_to: dc1a

    - name: Wait until the counter reaches the second front end
      ansible.builtin.command:
        cmd: rocinante agent ratelimit status -o json
      register: verify_status
      until: verify_status.rc == 0 and (verify_status.stdout | from_json)['keys'] == 1
      retries: 60
      delay: 1
      changed_when: false

    - name: Verify that the second front end rejects the request
      ansible.builtin.uri:
        url: "{{ verify_limit }}"
        status_code: 429

- name: Verify the agents
  hosts: dc1a
  become: true
  gather_facts: false
  tasks:
    - name: List the agents
      ansible.builtin.include_tasks: ../tasks/agents.yml
      vars:
        agents_count: 6
