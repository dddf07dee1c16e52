---
- name: Name the hosts as Debian's installer does
  hosts: rocinante
  become: true
  gather_facts: false
  tasks:
    - name: Map the host's own name to a loopback address
      ansible.builtin.lineinfile:
        path: /etc/hosts
        regexp: " {{ inventory_hostname }}$"
        line: 127.0.1.1 {{ inventory_hostname }}

- name: Deploy, at the second attempt
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Deploy with a wrong address, port and token
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml
        run_options: [--limit=dc1]
        run_vars: {rocinante_listen: 127.0.1.1, rocinante_port: 7500, incident_secrets: new, gate_patience_s: 3}
        run_fails: true
        run_prints: [dc1 is not healthy]

    - name: Deploy the nodes and the agents, whose only backend is dead
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml
        run_prints: ["The agent of dc1d works, but not all backends do: service web: no backend"]
        run_omits: ["[mail]", NOTICE, This run left out]
