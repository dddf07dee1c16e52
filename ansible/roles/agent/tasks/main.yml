---
- name: Inspect the host
  ansible.builtin.import_tasks: inspect.yml

# A node gets these from site.yml.
- name: Prepare a host without a node
  when: not agent_has_node
  block:
    - name: Check the distribution and the architecture before the first installation
      ansible.builtin.include_role:
        name: preflight
        tasks_from: platform
      when: not agent_state.has_package and not preflight_platform_checked | default(false)

    - name: Select the package
      ansible.builtin.include_tasks: package.yml

    - name: Install the package on a host that runs only agents
      ansible.builtin.include_role:
        name: install
        tasks_from: missing
      when: rocinante_package is defined

    - name: Read the files of a node
      ansible.builtin.include_tasks: source.yml

    - name: Write the cluster configuration and the CA
      ansible.builtin.include_tasks: cluster.yml
      when: agent_source | length > 0

- name: Check for the cluster configuration file
  ansible.builtin.stat:
    path: "{{ agent_directory }}/rocinante.yaml"
    get_checksum: false
  register: agent_cluster

- name: Verify that the cluster configuration file exists
  ansible.builtin.assert:
    that: agent_cluster.stat.exists or ansible_check_mode
    fail_msg: >-
      /etc/rocinante/rocinante.yaml is missing: run site.yml for the nodes first, and set rocinante_datacenter for
      {{ inventory_hostname }} to one of their datacenters
    quiet: true

- name: Read the files of the host's node
  ansible.builtin.include_tasks: source.yml
  when: agent_has_node and agent_token | length > 0

- name: Install the access token
  ansible.builtin.include_tasks: token.yml
  when: agent_cluster.stat.exists and not (agent_token | length > 0 and agent_token_is_early)

- name: Report a token that the nodes do not accept yet
  ansible.builtin.debug:
    msg: "WARNING: The nodes do not accept the new agent token of {{ inventory_hostname }} yet. playbooks/rotate_secrets.yml installs it."
  when: agent_token | length > 0 and agent_token_is_early
