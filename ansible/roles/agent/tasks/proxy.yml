---
# Carries out the plan of proxy_plan.yml. The host ends with a proxy that has served a request, or with its previous files.
- name: Verify that the new settings are valid
  ansible.builtin.fail:
    msg: >-
      The settings of the agent and the proxy of {{ inventory_hostname }} were not changed:
      {{ agent_proxy_planned.stderr | default(agent_proxy_planned.msg, true) }}
  when: agent_proxy_planned.rc | default(1) != 0

- name: Show the changes of the agent's and the proxy's files
  ansible.builtin.debug:
    msg: "{{ agent_proxy_plan.diff if ansible_diff_mode else 'The files would change, or the agent or the proxy would be started' }}"
  changed_when: ansible_check_mode
  when: ansible_check_mode or ansible_diff_mode and agent_proxy_plan.diff | length > 0

- name: Run the operator's tasks before a restart or a reload
  ansible.builtin.include_tasks: before.yml
  vars:
    agent_interrupts: "{{ agent_proxy_plan.interrupts }}"
  when: agent_has_hooks

- name: Change the agent and the proxy
  when: not ansible_check_mode
  vars:
    agent_in_proxy_change: true
  block:
    - name: Update the affinity agent and the proxy's files
      ansible.builtin.command:
        argv: [python3, -I, "-"]
        stdin: "{{ agent_proxy_call }}"
      vars:
        agent_proxy_command: apply
      register: agent_proxy_applied
      changed_when: agent_proxy_applied.rc | default(1) == 0 and (agent_proxy_applied.stdout | from_json).changed

    - name: Update the other agents
      ansible.builtin.import_tasks: apply.yml

    - name: Verify the agents
      ansible.builtin.import_tasks: verify.yml

    - name: Send requests through the proxy
      ansible.builtin.command:
        argv: [python3, -I, "-"]
        stdin: "{{ agent_proxy_call }}"
      vars:
        agent_proxy_command: commit
      register: agent_proxy_committed
      changed_when: false

    - name: Print the warnings about the proxy
      ansible.builtin.debug:
        msg: "WARNING: {{ inventory_hostname }}: {{ agent_proxy_warnings | join('; ') }}"
      vars:
        agent_proxy_warnings: "{{ (agent_proxy_applied.stdout | from_json).warnings + (agent_proxy_committed.stdout | from_json).warnings }}"
      when: agent_proxy_warnings | length > 0
  rescue:
    - name: Record the failure
      ansible.builtin.set_fact:
        agent_proxy_error: "{{ ansible_failed_result.stderr | default(ansible_failed_result.msg, true) | trim | regex_replace('[.]$', '') }}"

    - name: Restore the files of the affinity agent and the proxy
      ansible.builtin.command:
        argv: [python3, -I, "-"]
        stdin: "{{ agent_proxy_call }}"
      vars:
        agent_proxy_command: restore
      register: agent_proxy_restored
      changed_when: agent_proxy_restored.rc | default(1) != 0 or (agent_proxy_restored.stdout | from_json).changed
      failed_when: false

    - name: Return the restored host to service
      ansible.builtin.include_tasks: after.yml
      when: agent_is_paused and agent_proxy_restored.rc | default(1) == 0

    - name: Stop the run
      ansible.builtin.fail:
        msg: >-
          The change of {{ inventory_hostname }} failed: {{ agent_proxy_error }}.
          {{ 'The host has its previous services, options and proxy files.' if agent_proxy_restored.rc | default(1) == 0
             else 'THE HOST WAS NOT RESTORED: ' ~ agent_proxy_restored.stderr | default(agent_proxy_restored.msg, true) ~ '.' }}
          {{ agent_stopped_advice }}

- name: Return the host to service
  ansible.builtin.include_tasks: after.yml
  when: agent_is_paused and not ansible_check_mode
