---
- name: Install the user's application
  hosts: app
  become: true
  gather_facts: false
  tasks:
    - name: Install the echo server
      ansible.builtin.import_tasks: ../tasks/install_echo.yml

    - name: Send its responses to clients, but not those of SSH, through the gateway
      ansible.builtin.command:
        cmd: "{{ item }}"
      loop:
        - sysctl net.ipv4.conf.all.accept_redirects=0 net.ipv4.conf.eth0.accept_redirects=0
        - ip route add 10.81.0.0/24 via 10.81.1.5 table 7
        - ip rule add sport 7000 table 7
      changed_when: true

- name: Prepare the user's part of the gateways
  hosts: rocinante_gateways
  become: true
  gather_facts: false
  tasks:
    - name: Install the firewall
      ansible.builtin.import_tasks: ../tasks/firewall.yml

- name: Deploy the previous release
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Extract its collection
      ansible.builtin.command:
        argv: ["{{ lab_tool_python }}", -m, tests.e2e.hosts, previous-collection, "{{ lab_directory }}"]
        chdir: "{{ lab_source }}"
      changed_when: true

    - name: Deploy the node and the gateways
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_collection: "{{ lab_directory }}/ansible"
        run_playbook: site.yml
