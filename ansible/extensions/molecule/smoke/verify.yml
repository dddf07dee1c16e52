---
- name: Verify the host after a restart of its node
  hosts: dc1a
  become: true
  gather_facts: false
  tasks:
    - name: Restart the unit, which closes the connections from before TLS
      ansible.builtin.systemd_service:
        name: rocinante@dc1a
        state: restarted

    - name: Get the login token and the CA
      ansible.builtin.import_tasks: ../tasks/credentials.yml

    - name: Verify that REST reports a ready node
      ansible.builtin.uri:
        url: https://10.81.1.11:7401/v1/status
        ca_path: /etc/rocinante/authority.crt
        headers: {Authorization: "Bearer {{ credentials_token }}"}
      register: smoke_status
      until: smoke_status.json.ready | default(false)
      retries: 30
      delay: 1

    - name: Verify that the node serves the web UI
      ansible.builtin.uri:
        url: https://10.81.1.11:7401/
        ca_path: /etc/rocinante/authority.crt
        headers: {Accept: text/html, Authorization: "Bearer {{ credentials_token }}"}
        return_content: true
      register: smoke_page
      failed_when: smoke_page.status != 200 or smoke_page.content is not search('<title>.*Rocinante')

    - name: Verify that plaintext HTTP is rejected
      ansible.builtin.uri:
        url: "http://{{ ansible_host }}:7401/v1/status"
        status_code: 400

    - name: Verify that backups are scheduled, and work with TLS
      ansible.builtin.shell:
        cmd: |
          set -e
          systemctl is-active rocinante-backup.timer
          systemctl start rocinante-backup.service
          for file in /var/backups/rocinante/*.snap; do rocinante snapshot verify "$file"; done
      changed_when: true

    - name: Exceed a limit
      ansible.builtin.include_tasks: ../tasks/limit.yml
      vars:
        limit_user: smoke

    - name: List the agents
      ansible.builtin.include_tasks: ../tasks/agents.yml
      vars:
        agents_count: 1

    - name: Verify that the node has the agent's version
      ansible.builtin.assert:
        that: smoke_status.json.version == (agents_listed.stdout | from_json).agents[0].version
