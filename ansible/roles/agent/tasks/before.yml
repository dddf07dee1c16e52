---
# Runs the operator's tasks if an agent is about to restart, or if the caller sets agent_interrupts. after.yml ends this.
# A gateway or director is evacuated first if its own agent is about to restart, or with agent_interrupts_forwarding.
- name: Find the running agents that need a restart
  ansible.builtin.command:
    argv: [python3, -I, "-", inspect]
    stdin: "{{ agent_script }}"
  register: agent_pending
  changed_when: false
  check_mode: false

- name: Evacuate a gateway or director
  ansible.builtin.include_tasks: evacuate.yml
  when:
    - agent_forwards and not ansible_check_mode and not agent_evacuated | default(false) and not agent_in_change | default(false)
    - agent_interrupts_forwarding | default(false) or (agent_pending.stdout | from_json).restarts | intersect(agent_forwarding_units) | length > 0

- name: Take the host out of service
  when:
    - agent_has_hooks and not ansible_check_mode and not agent_paused | default(false)
    - agent_interrupts | default(false) or (agent_pending.stdout | from_json).restarts | length > 0
  block:
    - name: Verify that the operator's task files exist
      ansible.builtin.fail:
        msg: "No agent of {{ inventory_hostname }} was restarted. The task file {{ item }} was not found in {{ agent_hook_directories | join(', ') }}"
      loop: "{{ [agent_before_tasks, agent_after_tasks] | select | list }}"
      when: agent_hook_directories | product([item]) | map('path_join') | select('file') | list | length == 0

    # First, so that the next run returns the host to service if this one is interrupted.
    - name: Mark the host as out of service
      ansible.builtin.copy:
        content: "Ansible has run rocinante_agent_before_tasks, but not yet rocinante_agent_after_tasks.\n"
        dest: "{{ agent_directory }}/agents.paused"
        mode: "0644"

    - name: Run rocinante_agent_before_tasks
      ansible.builtin.include_tasks: "{{ agent_hook_directories | product([agent_before_tasks]) | map('path_join') | select('file') | first }}"
      when: agent_before_tasks | length > 0

    # Last, because each task of the block evaluates its condition again.
    - name: Record that the host is out of service
      ansible.builtin.set_fact:
        agent_paused: true
