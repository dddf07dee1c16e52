---
# Runs before an upgrade or a rollback stops anything.
- name: Find the affinity agent and the record of its proxy
  ansible.builtin.stat:
    path: "{{ item }}"
    get_checksum: false
  loop: ["{{ agent_affinity_invocation }}", "{{ agent_directory }}/proxy.json"]
  register: agent_found

- name: Warn that the proxy needs new files
  ansible.builtin.debug:
    msg: >-
      WARNING: The proxy of {{ inventory_hostname }} keeps the files that another version generated. Afterwards, run
      `rocinante proxy config` again for each of them, and reload the proxy. With rocinante_affinity_proxy, the playbooks do that.
  when: agent_found.results[0].stat.exists and not agent_found.results[1].stat.exists
