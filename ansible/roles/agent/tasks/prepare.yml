---
# A node gets the package, the cluster configuration and the CA from site.yml.
- name: Prepare a host without a node
  when: not agent_has_node
  block:
    - name: Check the distribution and the architecture before the first installation
      ansible.builtin.include_role:
        name: preflight
        tasks_from: platform
      when: not agent_state.has_package and not preflight_platform_checked | default(false)

    - name: Select the package
      ansible.builtin.import_tasks: package.yml

    - name: Install the package on a host that runs only agents
      ansible.builtin.include_role:
        name: install
        tasks_from: missing
      when: rocinante_package is defined

- name: Read the files of a node
  ansible.builtin.import_tasks: source.yml
  when: not agent_has_node or agent_token | length > 0

- name: Write the cluster configuration and the CA
  ansible.builtin.include_tasks: cluster.yml
  when: not agent_has_node and agent_source | length > 0 and agent_version_matches and not agent_follows_source

- name: Check for a missing cluster configuration
  ansible.builtin.include_tasks: check_config.yml
  when: agent_state.config | length == 0 and agent_version_matches
