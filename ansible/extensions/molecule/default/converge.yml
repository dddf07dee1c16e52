---
- name: Start the user's backends
  hosts: brokers
  become: true
  gather_facts: false
  tasks:
    - name: Install the echo server
      ansible.builtin.import_tasks: ../tasks/install_echo.yml

    - name: Give the host the address of the README
      ansible.builtin.command:
        cmd: ip address replace {{ broker_address }}/24 dev eth0
      changed_when: true

- name: Follow the README
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Extract its steps
      ansible.builtin.command:
        argv: ["{{ lab_tool_python }}", -m, tests.e2e.hosts.readme, "{{ lab_name }}"]
        chdir: "{{ lab_source }}"
      changed_when: true

    - name: Run them in order
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: the steps of the README
        run_command: ["{{ lab_clone }}/deploy"]
        run_prints:
          - >-
            Next: nothing to do Web UI of dc1: https://10.81.1.11:7401/
            Login token: ssh 10.81.1.11 sudo rocinante secret token CA for a browser: ssh 10.81.1.11 sudo rocinante secret ca --browser
          - 10.81.1.21:1883 enabled up
          - 10.81.1.22:1883 enabled up
        run_omits: [Write the configuration with plaintext disabled, is open]
