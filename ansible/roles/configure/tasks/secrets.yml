---
# Reads the secrets of all nodes, also outside --limit, applies configure_step to the newest, and gives every node the
# result. plugins/modules/secrets.py describes the steps.
- name: Bring the secrets of the nodes up to date
  run_once: true
  become: true
  block:
    - name: Find the nodes that are down
      ansible.builtin.include_role:
        name: facts
        tasks_from: probe
      vars:
        facts_probe_hosts: "{{ configure_uncontacted }}"
      when: configure_uncontacted | difference(hostvars['localhost'].facts_probed | default([])) | length > 0

    - name: Read the secrets of the nodes
      rocinante.cluster.node_secrets: {}
      loop: "{{ groups['rocinante'] | reject('in', hostvars['localhost'].facts_down | default([])) | list }}"
      loop_control:
        loop_var: configure_host
      delegate_to: "{{ configure_host }}"
      register: configure_reports
      failed_when: false
      ignore_unreachable: true
      # Otherwise any_errors_fatal and run_once still abort the play on an unreachable host.
      ignore_errors: true
      no_log: true

    - name: "Plan the secrets: {{ configure_step | default('apply') }}"
      rocinante.cluster.secrets:
        step: "{{ configure_step | default('apply') }}"
        reports: "{{ configure_reports.results | default([]) }}"
        joining: "{{ inventory_hostname if configure_join | bool else membership_host | default('') }}"
        is_securing: "{{ configure_is_securing | default(false) }}"
      register: configure_plan
      no_log: true

    - name: Verify that the secrets match the inventory
      ansible.builtin.fail:
        msg: "No secret was changed, and no node was restarted. {{ configure_plan.error }}"
      when: configure_plan.error is defined

    - name: Show the changes of the permissions
      ansible.builtin.debug:
        msg: "{{ configure_plan.lines }}"
      when: ansible_diff_mode and not configure_only_plans | default(false) and configure_plan.lines | default([]) | length > 0

    - name: Update the secrets of each node that lacks them
      rocinante.cluster.node_secrets:
        files: "{{ configure_write.files }}"
        record: "{{ configure_write.record }}"
      loop: "{{ [] if configure_only_plans | default(false) else configure_plan.writes }}"
      loop_control:
        loop_var: configure_write
      delegate_to: "{{ configure_write.host }}"
      register: configure_secrets_written
      failed_when: false
      no_log: true

    - name: Report the nodes whose secrets were not written
      ansible.builtin.fail:
        msg: >-
          {% for result in configure_failures %}Cannot update the secrets of {{ result.configure_write.host }}: {{ result.msg }}.
          {% endfor %}The nodes keep serving. Fix the cause, and run the playbook again.
      when: configure_failures | length > 0
      vars:
        configure_failures: "{{ configure_secrets_written.results | default([]) | selectattr('msg', 'defined') | list }}"

    - name: Share the result with the other roles
      ansible.builtin.set_fact:
        configure_secrets: "{{ configure_plan | combine({'writes': configure_plan.writes if configure_only_plans | default(false) else []}) }}"
      delegate_to: localhost
      delegate_facts: true
      no_log: true
