---
- name: Check for the cluster configuration file
  ansible.builtin.stat:
    path: "{{ agent_directory }}/rocinante.yaml"
    get_checksum: false
  register: agent_cluster

- name: Verify that the cluster configuration file exists
  ansible.builtin.fail:
    msg: >-
      /etc/rocinante/rocinante.yaml is missing: run site.yml for the nodes first, and set rocinante_datacenter for
      {{ inventory_hostname }} to one of their datacenters
  when: not agent_cluster.stat.exists and not ansible_check_mode
