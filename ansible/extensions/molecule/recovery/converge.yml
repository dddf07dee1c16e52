---
- name: Deploy a datacenter on the first three hosts
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Deploy the nodes
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml

    - name: Deploy the agents
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: rate_limits.yml

- name: Verify that the rate limit agents reach the cluster
  hosts: rate_limits
  become: true
  gather_facts: false
  tasks:
    - name: Exceed a limit
      ansible.builtin.include_tasks: ../tasks/limit.yml
      vars:
        limit_user: deployed
