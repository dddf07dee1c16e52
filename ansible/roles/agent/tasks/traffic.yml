---
# Runs on all gateways and directors together, after the last one has been changed.
- name: Record the host's datacenter
  ansible.builtin.set_fact:
    agent_site: "{{ agent_datacenter or agent_installed_cluster.name | default('') ~ '/' ~ agent_installed_cluster.datacenter | default('') }}"

- name: Count the holders of the virtual addresses
  ansible.builtin.import_tasks: holders.yml

- name: Test the changed services
  ansible.builtin.include_tasks: frontends.yml
  when: agent_new_frontends | default([]) | length > 0
