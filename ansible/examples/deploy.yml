---
# Deploys an application to one host at a time, after the users of its backends have left. Copy it, or run it as it is:
#
#     ansible-playbook -i ../hosts.yml examples/deploy.yml -e deploy_tasks=$PWD/update-app.yml
#
# docs/ansible/applications.md lists the variables.

# After a failed run, the backend that it left out of service must come first. Otherwise, the drain of an earlier host
# could wait for it in vain, as the last usable backend.
- name: Find the hosts that an earlier run left out of service
  hosts: "{{ deploy_hosts | default('app') }}"
  gather_facts: false
  any_errors_fatal: true
  module_defaults: &backend_defaults
    rocinante.cluster.backend:
      endpoints: "{{ deploy_endpoints }}"
      token: "{{ deploy_token | default(omit) }}"
      ca_path: "{{ deploy_ca_path | default(omit) }}"
      host: "{{ deploy_backend | default(hostvars[inventory_hostname].ansible_host | default(inventory_hostname)) }}"
      service: "{{ deploy_service | default(omit) }}"
      owner: "{{ deploy_owner | default('ansible') }}"
  tasks:
    - name: Verify that the application's tasks exist
      ansible.builtin.assert:
        that: deploy_tasks is defined and deploy_tasks is abs and deploy_tasks is file
        fail_msg: Set deploy_tasks to the absolute path of the task file that updates and restarts the application.
        quiet: true

    - name: Verify that no other operator has taken the backend out of service
      rocinante.cluster.backend:
        state: enabled
      check_mode: true
      diff: false
      changed_when: false
      register: deploy_dry_run
      delegate_to: &delegate "{{ deploy_delegate | default('localhost') }}"
      vars: &unprivileged {ansible_become: false}

    - name: Move the host to the front
      ansible.builtin.group_by:
        key: deploy_unfinished
      changed_when: false
      when: deploy_dry_run.backends | selectattr('changed') | length > 0

- name: Deploy the application
  hosts: "{{ groups.deploy_unfinished | default([]) + [deploy_hosts | default('app')] }}"
  gather_facts: true
  serial: 1
  any_errors_fatal: true
  max_fail_percentage: 0
  module_defaults: *backend_defaults
  pre_tasks:
    - name: Drain the backend
      rocinante.cluster.backend:
        state: draining
        reason: deployment
        deadline: "{{ deploy_deadline_s | default(1800) }}"
        wait: true
      delegate_to: *delegate
      vars: *unprivileged

  # A failure ends the run here, so the backend stays out of service.
  tasks:
    - name: Update and restart the application
      ansible.builtin.include_tasks: "{{ deploy_tasks }}"

  post_tasks:
    - name: Return the backend to service
      block:
        - name: Enable the backend, and wait until it is healthy
          rocinante.cluster.backend:
            state: enabled
            wait: true
            wait_timeout: "{{ deploy_health_timeout_s | default(300) }}"
          register: deploy_enabling
          delegate_to: *delegate
          vars: *unprivileged
      rescue:
        - name: Take the backend out of service again
          rocinante.cluster.backend:
            state: disabled
            reason: not healthy after its deployment
          when: deploy_enabling.error_reason | default('') == 'WAIT_TIMED_OUT'
          delegate_to: *delegate
          vars: *unprivileged

        - name: Stop the deployment
          ansible.builtin.fail:
            msg: "{{ deploy_enabling.msg }}. Correct the cause, and run the playbook again."
