---
- name: Verify the load generator's results
  hosts: localhost
  gather_facts: false
  vars_files: [../inventory/group_vars/all.yml]
  tasks:
    - name: Read the reports
      ansible.builtin.slurp:
        src: "{{ item }}"
      register: verify_files
      loop: ["{{ lab_report }}", "{{ lab_directory }}/authority.json"]

    - name: Verify that no write was lost, duplicated or failed
      ansible.builtin.assert:
        that:
          - verify_report.acknowledged > 0
          - verify_report.lost == 0
          - verify_report.twice == 0
          - verify_report.errors == 0
          - verify_report.nodes | length == (3 if item.item == lab_report else 0)
      vars:
        verify_report: "{{ item.content | b64decode | from_json }}"
      loop: "{{ verify_files.results }}"
      loop_control:
        label: "{{ item.item }}"

    - name: Verify that the CA has changed
      ansible.builtin.command:
        argv: [openssl, verify, -CAfile, "{{ lab_directory }}/old.crt", "{{ lab_directory }}/certificates/authority.crt"]
      register: verify_old
      changed_when: false
      failed_when: verify_old.rc == 0

- name: Verify that the nodes accept only TLS
  hosts: dc1
  become: true
  gather_facts: false
  tasks:
    - name: Query the status over TLS
      ansible.builtin.command:
        argv: [rocinante, status, --output, json, --cluster, "{{ ansible_host }}:7400"]
      changed_when: false

    - name: Verify that plaintext gRPC is rejected with an explanation
      ansible.builtin.command:
        # Not with `rocinante`, which would find the host's CA file and use TLS.
        argv:
          - /opt/rocinante/bin/python3
          - -Ic
          - from rocinante.client import Client; Client("{{ ansible_host }}:7400").kv.get("x")
      register: verify_plain
      changed_when: false
      failed_when: verify_plain.rc == 0 or 'speaks TLS' not in verify_plain.stderr

    - name: Verify that plaintext HTTP is rejected
      ansible.builtin.uri:
        url: "http://{{ ansible_host }}:7401/v1/status"
        status_code: 400
