---
- name: Upgrade, roll back and upgrade again, while clients write with the previous release's token and CA
  hosts: localhost
  gather_facts: false
  vars:
    verify_directory: "{{ lab_directory }}/certificates"
    verify_new: {rocinante_package: "{{ lab_packages }}/rocinante_raised.deb"}
  tasks:
    - name: Keep the clients' token and CA
      ansible.builtin.command:
        argv: [cp, --archive, "{{ verify_directory }}", "{{ lab_directory }}/clients"]
      changed_when: true

    - name: Start the writers
      ansible.builtin.include_tasks: ../tasks/start_writers.yml
      vars:
        writers_environment:
          ROCINANTE_TOKEN: "{{ lookup('ansible.builtin.file', lab_directory ~ '/clients/operator.token') }}"
          ROCINANTE_CACERT: "{{ lab_directory }}/clients/authority.crt"

    - name: Upgrade, and move the secrets to the nodes
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_vars: "{{ verify_new }}"
      loop: [upgrade.yml, site.yml]
      loop_control: {loop_var: run_playbook}

    - name: Verify that the nodes issue their own certificates, and that the agent has kept its token
      ansible.builtin.command:
        argv: [grep, -qF, "{{ item.1 }}", "/etc/rocinante/{{ item.2 }}"]
      loop:
        - [dc1a, secretFile, rocinante.yaml]
        - [dc1d, "{{ lookup('ansible.builtin.file', verify_directory ~ '/ratelimit.token') }}", agents.env]
      become: true
      delegate_to: "{{ item.0 }}"
      changed_when: false

    - name: Roll back
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: upgrade.yml

    - name: Delete the control machine's secrets
      ansible.builtin.file:
        path: "{{ verify_directory }}"
        state: absent

    - name: Upgrade again
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_vars: "{{ verify_new }}"
        run_prints: [Transfer leadership]
      loop: [upgrade.yml, site.yml]
      loop_control: {loop_var: run_playbook}

    - name: Check the writers
      ansible.builtin.include_tasks: ../tasks/stop_writers.yml
      vars:
        writers_restarts: 15

    - name: Lose the disks and the configuration of two nodes
      ansible.builtin.shell:
        cmd: systemctl disable --now rocinante@{{ item }} && rm -r /etc/rocinante/* /var/lib/rocinante/{{ item }}/* # noqa: command-instead-of-module
      loop: [dc1a, dc1b]
      become: true
      delegate_to: "{{ item }}"
      changed_when: true

    - name: Recover from the survivor
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: lost_majority.yml
        run_vars: "{{ verify_new | combine({'backup_confirm': 'dc1'}) }}"

    - name: Verify that a replaced node accepts the previous release's token under its CA
      ansible.builtin.uri:
        url: https://10.81.1.11:7401/v1/status
        headers: {Authorization: "Bearer {{ lookup('ansible.builtin.file', lab_directory ~ '/clients/operator.token') }}"}
        ca_path: "{{ lab_directory }}/clients/authority.crt"
        use_proxy: false
