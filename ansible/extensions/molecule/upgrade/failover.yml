---
- name: Reboot the active gateway while a client downloads through it
  hosts: dc1c
  become: true
  gather_facts: false
  vars:
    verify_bytes: 24000000
  tasks:
    - name: Wait until the first gateway has the address
      ansible.builtin.command:
        cmd: ip -4 address show dev eth0
      register: verify_address
      until: "'10.81.1.5/' in verify_address.stdout"
      retries: 60
      delay: 1
      changed_when: false
      delegate_to: dc1a

    - name: Start the download
      ansible.builtin.shell:
        cmd: python3 /var/tmp/transfer.py load 10.81.0.3 8080 {{ verify_bytes }} 20 > /var/tmp/received
      async: 900
      poll: 0
      register: verify_load
      changed_when: true

    - name: Wait for the first megabyte
      ansible.builtin.wait_for:
        path: /var/tmp/received
        search_regex: "^[1-9][0-9]{6}"
        timeout: 60

    - name: Reboot the active gateway
      ansible.builtin.reboot:
        reboot_timeout: 180
      delegate_to: dc1a

    - name: Wait until the first gateway reclaims the address
      ansible.builtin.command:
        cmd: ip -4 address show dev eth0
      register: verify_again
      until: "'10.81.1.5/' in verify_again.stdout"
      retries: 60
      delay: 1
      changed_when: false
      delegate_to: dc1a

    - name: Wait for the download to finish
      ansible.builtin.async_status:
        jid: "{{ verify_load.ansible_job_id }}"
      register: verify_done
      until: verify_done.finished
      retries: 300
      delay: 1

    - name: Read the result of the download
      ansible.builtin.command:
        cmd: tail -n 1 /var/tmp/received
      register: verify_end
      changed_when: false

    - name: Verify that the connection survived
      ansible.builtin.assert:
        that: (verify_end.stdout | from_json).why == ''
        fail_msg: "{{ verify_end.stdout }}"
        success_msg: "the longest stall was {{ (verify_end.stdout | from_json).gap_s }} s"
