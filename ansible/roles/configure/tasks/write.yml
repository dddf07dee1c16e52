---
# main.yml skips these tasks if they would change nothing. List each file that they write in configure_files.
- name: Create the configuration directory
  ansible.builtin.file:
    path: /etc/rocinante
    state: directory
    owner: root
    group: root
    mode: "0755"

- name: Check for an existing configuration
  ansible.builtin.stat:
    path: /etc/rocinante/rocinante.yaml
    get_checksum: false
  register: configure_before
  check_mode: false

# With `both`, site.yml does this once the nodes accept plaintext again.
- name: Configure the clients for plaintext
  ansible.builtin.import_tasks: plaintext_clients.yml
  when: configure_tls_mode == 'false' or configure_tls_mode == 'both' and configure_join | bool

- name: Configure the clients for TLS if the nodes require it
  ansible.builtin.import_tasks: tls_clients.yml
  when: configure_tls_mode == 'true' and not configure_tls_plain and not ansible_check_mode

- name: Validate the cluster configuration in check mode
  ansible.builtin.include_role:
    name: facts
    tasks_from: valid
  vars:
    facts_valid_command: [rocinante, config, check]
    facts_valid_text: "{{ configure_yaml_checked | to_yaml }}"
  when: ansible_check_mode

- name: Read the settings of the running node
  ansible.builtin.command:
    argv: [sh, -c, "{{ configure_running_script }}", running, "{{ facts_node.name }}"]
  register: configure_running
  changed_when: false
  failed_when: false
  when: configure_stage | bool and not ansible_check_mode
  vars:
    configure_running_script: |
      systemctl show --property=ActiveState --value "rocinante@$1"
      cat "/etc/rocinante/$1.settings"

- name: Decide whether the configuration is staged until the node's restart
  ansible.builtin.set_fact:
    configure_unit_state: "{{ configure_running.stdout_lines | default([]) | first | default('') }}"
    configure_is_current: false
    configure_staged: >-
      {{ configure_before.stat.exists
         and configure_running.stdout_lines | default([]) | first | default('') in ['active', 'reloading']
         and lookup('ansible.builtin.template', 'node.settings.j2').splitlines() | last not in configure_running.stdout_lines }}

- name: Write the cluster configuration
  ansible.builtin.template:
    src: rocinante.yaml.j2
    dest: "/etc/rocinante/rocinante.yaml{{ configure_suffix }}"
    owner: root
    group: root
    mode: "0644"
    validate: rocinante config check %s
  register: configure_written

- name: Write the node's environment file
  ansible.builtin.template:
    src: node.env.j2
    dest: "/etc/rocinante/{{ facts_node.name }}.env"
    owner: root
    group: root
    mode: "0644"

- name: Write the checksum of the settings that require a restart
  ansible.builtin.template:
    src: node.settings.j2
    dest: "/etc/rocinante/{{ facts_node.name }}.settings{{ configure_suffix }}"
    owner: root
    group: root
    mode: "0644"

# A new disk is owned by root, and a disk from another host by another UID. The mount point of a disk that is not
# mounted yet is left unchanged, because the node must not write there.
- name: Set the owner of the data directory
  ansible.builtin.command:
    argv: [sh, -c, "{{ configure_owner_script }}", owner, "/var/lib/rocinante/{{ facts_node.name }}"]
  register: configure_owned
  changed_when: configure_owned.stdout | length > 0
  when: configure_unit_state != 'active' and not ansible_check_mode
  vars:
    configure_owner_script: |
      [ -d "$1" ] || exit 0
      mountpoint --quiet "$1" || ! findmnt --fstab --mountpoint "$1" >/dev/null || exit 0
      find "$1/" -xdev -ignore_readdir_race -name lost+found -prune -o \
          ! -user rocinante -print -exec chown --no-dereference rocinante:rocinante {} +

- name: Enable and start the node
  ansible.builtin.systemd_service:
    name: "rocinante@{{ facts_node.name }}"
    enabled: true
    state: started
    # A new cluster becomes ready only once all nodes are up, which the health check waits for.
    no_block: true
  when: configure_start and not ansible_check_mode

- name: Get the start time of the node # noqa: command-instead-of-module  (the module has no such output)
  ansible.builtin.command:
    cmd: systemctl show --property=ExecMainStartTimestamp --timestamp=unix --value rocinante@{{ facts_node.name }}
  register: configure_since
  changed_when: false
  check_mode: false

- name: Get the modification time of the settings
  ansible.builtin.stat:
    path: "/etc/rocinante/{{ facts_node.name }}.settings"
    get_checksum: false
  register: configure_settings_file
  check_mode: false

- name: Determine whether the node needs a restart
  ansible.builtin.set_fact:
    configure_restart_needed: >-
      {{ configure_staged or configure_settings_file.stat.exists and configure_since.stdout | length > 1
         and configure_settings_file.stat.mtime > configure_since.stdout[1:] | float + 1 }}
