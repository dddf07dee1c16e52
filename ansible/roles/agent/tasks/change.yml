---
# Carries out the plan of balancer.yml. The host ends with working services, or with its previous files.
- name: Verify that the new settings are valid
  ansible.builtin.fail:
    msg: "The balancer {{ inventory_hostname }} was not changed: {{ agent_plan.module_stderr | default(agent_plan.msg, true) }}"
  when: agent_plan.is_due is undefined

- name: Print the warnings before the change
  ansible.builtin.import_tasks: notices.yml

- name: Show the changes of the balancer's files
  ansible.builtin.debug:
    msg: "{{ agent_plan.lines if ansible_diff_mode and agent_plan.lines else 'Files, kernel settings or units would change' }}"
  changed_when: ansible_check_mode
  when: ansible_check_mode and agent_plan.has_effect or ansible_diff_mode and agent_plan.lines | length > 0

- name: Take the host out of service before a restart or a reload
  ansible.builtin.include_tasks: before.yml
  vars:
    agent_interrupts: "{{ agent_plan.interrupts | default(false) }}"
    agent_interrupts_forwarding: >-
      {{ agent_request.kind | default('') in ['gateway', 'director'] and (agent_interrupts or agent_plan.reloads | default([]) | length > 0) }}
  when: agent_has_hooks or agent_forwards

- name: Change the balancer
  when: not ansible_check_mode
  vars:
    agent_in_change: true
  block:
    - name: Activate the balancer's files
      rocinante.cluster.balancer_host:
        step: apply
        request: "{{ agent_request }}"
        replace: "{{ agent_replace_files }}"
        allow_outage: "{{ agent_allow_outage }}"
      register: agent_activated

    - name: Update the other agents
      ansible.builtin.import_tasks: apply.yml

    - name: Verify the agents
      ansible.builtin.import_tasks: verify.yml
      when: not agent_plan.needs_operator

    # Here, so that a change that stops the clients' connections is undone.
    - name: Return the evacuated host
      ansible.builtin.include_tasks: return.yml
      when: agent_is_evacuated and not agent_is_paused

    - name: Test the services
      rocinante.cluster.balancer_host:
        step: commit
        request: "{{ agent_request }}"
      register: agent_committed
  rescue:
    - name: Record the failure
      ansible.builtin.set_fact:
        agent_change_error: "{{ ansible_failed_result.stderr | default(ansible_failed_result.msg, true) | trim | regex_replace('[.]$', '') }}"

    - name: Restore the balancer's files
      rocinante.cluster.balancer_host:
        step: restore
        request: "{{ agent_request }}"
      register: agent_restored
      failed_when: false

    - name: Return the restored host to service
      ansible.builtin.include_tasks: after.yml
      when: agent_is_paused and agent_restored.notices is defined

    - name: Return the restored host from its evacuation
      ansible.builtin.include_tasks: return.yml
      when: agent_is_evacuated and agent_restored.notices is defined

    - name: Stop the run
      ansible.builtin.fail:
        msg: >-
          The change of {{ inventory_hostname }} failed: {{ agent_change_error }}.
          {{ 'The host has its previous services, options and generated files.' if agent_restored.notices is defined
             else 'THE HOST WAS NOT RESTORED: ' ~ agent_restored.msg ~ '.' }}
          {{ agent_stopped_advice }}

- name: Print the warnings of the change
  ansible.builtin.include_tasks: notices.yml
  vars:
    agent_notices: "{{ (agent_activated.notices + agent_committed.notices) | reject('in', agent_plan.notices) | list }}"
  when: not ansible_check_mode

- name: Record the addresses to test at the end of the run
  ansible.builtin.set_fact:
    agent_new_frontends: "{{ agent_plan.frontends }}"
  when: not ansible_check_mode and agent_request.kind | default('') in ['gateway', 'director']
