---
- name: Start a server where the operator is
  hosts: localhost
  gather_facts: false
  vars_files: [../inventory/group_vars/all.yml]
  tasks:
    - name: Have an address for it, so that the way to the operator stays as it is
      ansible.builtin.command:
        cmd: ip -netns rocl-{{ lab_name }}-operator address replace 10.81.0.3/24 dev eth0
      changed_when: true

    - name: Serve
      ansible.builtin.command:
        argv:
          - nsenter
          - --net=/run/netns/rocl-{{ lab_name }}-operator
          - "{{ lab_tool_python }}"
          - "{{ lab_source }}/tests/e2e/demo/transfer.py"
          - serve
          - 10.81.0.3
          - "8080"
      async: 900
      poll: 0
      changed_when: true

- name: Reboot the active gateway while a user receives through it
  hosts: dc1c
  become: true
  gather_facts: false
  vars:
    verify_bytes: 40000000
  tasks:
    - name: Send the user's packets to the gateways, though the router would be nearer
      ansible.builtin.command:
        cmd: "{{ item }}"
      loop:
        - sysctl -w net.ipv4.conf.all.accept_redirects=0 net.ipv4.conf.eth0.accept_redirects=0
        - ip route replace 10.81.0.3/32 via 10.81.1.5
      changed_when: true

    - name: Bring the user's program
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

    - name: Begin to receive
      ansible.builtin.shell:
        cmd: python3 /var/tmp/transfer.py load 10.81.0.3 8080 {{ verify_bytes }} 20 > /var/tmp/received
      async: 900
      poll: 0
      register: verify_load
      changed_when: true

    - name: Receive for a while
      ansible.builtin.wait_for:
        path: /var/tmp/received
        search_regex: "^[1-9][0-9]{6}"
        timeout: 60

    - name: Reboot the active gateway
      ansible.builtin.reboot:
        reboot_timeout: 180
      delegate_to: dc1a

    - name: Wait until it has the address again
      ansible.builtin.command:
        cmd: ip -4 address show dev eth0
      register: verify_again
      until: "'10.81.1.5/' in verify_again.stdout"
      retries: 60
      delay: 1
      changed_when: false
      delegate_to: dc1a

    - name: Wait for the last byte
      ansible.builtin.async_status:
        jid: "{{ verify_load.ansible_job_id }}"
      register: verify_done
      until: verify_done.finished
      retries: 300
      delay: 1

    - name: Read how it ended
      ansible.builtin.command:
        cmd: tail -n 1 /var/tmp/received
      register: verify_end
      changed_when: false

    - name: Nothing broke
      ansible.builtin.assert:
        that: (verify_end.stdout | from_json).why == ''
        fail_msg: "{{ verify_end.stdout }}"
        success_msg: "the longest time without a byte was {{ (verify_end.stdout | from_json).gap_s }} s"
