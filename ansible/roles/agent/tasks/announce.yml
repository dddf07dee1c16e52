---
# Runs before an upgrade or a rollback stops anything. agent_versions has the installed version and the new one.
- name: Find the affinity agent and the record of its proxy
  ansible.builtin.stat:
    path: "{{ item }}"
    get_checksum: false
  loop: ["{{ agent_affinity_invocation }}", "{{ agent_directory }}/proxy.json"]
  register: agent_found

- name: Warn that the upgrade logs users out
  ansible.builtin.debug:
    msg: >-
      WARNING: Replacing {{ agent_versions | join(' with ') }} CAN LOG USERS OUT. Before 0.7.0, the affinity agent closes its socket when it
      restarts, and the proxy of {{ inventory_hostname }} then guesses their backends.
      {{ 'Your rocinante_agent_before_tasks must take the proxy out of service.' if rocinante_agent_before_tasks | default(agent_before_tasks)
         else 'To avoid that, stop this run, and take each proxy out of service with rocinante_agent_before_tasks and rocinante_agent_after_tasks.' }}
  when: agent_found.results[0].stat.exists and agent_versions | select('match', '0[.][0-6][.]') | list | length > 0

- name: Warn that the proxy needs new files
  ansible.builtin.debug:
    msg: >-
      WARNING: The proxy of {{ inventory_hostname }} keeps the files that another version generated. Afterwards, run
      `rocinante agent affinity config` again for each of them, and reload the proxy. With rocinante_affinity_proxy, the playbooks do that.
  when: agent_found.results[0].stat.exists and not agent_found.results[1].stat.exists
