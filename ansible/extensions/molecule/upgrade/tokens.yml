---
- name: Verify anonymous access
  hosts: dc1a
  become: true
  gather_facts: false
  tasks:
    - name: Write without a token
      ansible.builtin.command:
        argv: [rocinante, kv, put, rotate, "1", --cluster, "10.81.1.11:7400"]
      environment:
        ROCINANTE_TOKEN: ""
      register: rotate_put
      changed_when: true
      failed_when: rotate_put.rc != 0

- name: Attempt rotations to own tokens that must fail
  hosts: localhost
  gather_facts: false
  vars:
    run_play_vars: {rocinante_tokens: [first-0123456789abcdef]}
  tasks:
    - name: Verify that a malformed token is rejected
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: rotate_secrets.yml
        run_vars: {rocinante_tokens: [short, anonymous]}
        run_fails: true
        run_changes: false
        run_prints: ["rocinante_tokens: expected 1 to 8"]

    - name: Verify that agents without a token block the rotation
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: rotate_secrets.yml
        run_fails: true
        run_changes: false
        run_prints: [The agents of dc1d present no token]

- name: Secure both datacenters while a client downloads through the gateways
  hosts: localhost
  gather_facts: false
  vars:
    run_play_vars: {rocinante_package: "{{ lab_packages }}/rocinante_raised.deb", rocinante_allow_downtime: true}
  tasks:
    - name: Start a download that outlasts the change
      ansible.builtin.command:
        cmd: >-
          systemd-run --unit=securing --property=StandardOutput=file:/var/tmp/securing
          python3 /var/tmp/transfer.py load 10.81.0.3 8080 4000000000 20
      become: true
      delegate_to: dc1c
      changed_when: true

    - name: Upgrade the other datacenter
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: upgrade.yml
        run_options: [--limit=dc2]

    - name: Verify that site.yml does not secure the cluster unasked
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml
        run_vars: {rocinante_tokens: []}
        run_fails: true
        run_changes: false
        run_prints: [The cluster is open]

    - name: Unset rocinante_tokens, and run one playbook
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: rotate_secrets.yml
        run_vars: {rocinante_tokens: []}
        run_omits: [is open]

    - name: Get the login token and the CA
      ansible.builtin.import_tasks: ../tasks/credentials.yml

    - name: Verify that both datacenters require TLS and the token, and are linked
      ansible.builtin.uri:
        url: "{{ item.1.0 }}://{{ item.0 }}:7401/{{ item.1.1 }}"
        headers: "{{ {'Authorization': 'Bearer ' ~ credentials_token} if item.1.2 == 200 else {} }}"
        ca_path: "{{ lab_authority }}"
        use_proxy: false
        status_code: "{{ item.1.2 }}"
      loop: >-
        {{ ['10.81.1.11', '10.81.2.11']
           | product([['http', 'v1/status', 400], ['https', 'v1/status', 401], ['https', 'v1/status', 200], ['https', 'readyz?links', 200]]) }}
      register: tokens_response
      until: tokens_response is succeeded
      retries: 30
      delay: 1

    - name: Verify that the download still makes progress
      ansible.builtin.shell:
        cmd: |
          size=$(tail -n 1 /var/tmp/securing)
          timeout 60 sh -c "while [ \$(tail -n 1 /var/tmp/securing) = $size ]; do sleep 0.2; done" && systemctl is-active securing
      become: true
      delegate_to: dc1c
      changed_when: false
