---
- name: Make the directory of the configuration
  ansible.builtin.file:
    path: /etc/rocinante
    state: directory
    owner: root
    group: root
    mode: "0755"

- name: Find out which access tokens it has
  ansible.builtin.import_tasks: tokens.yml

- name: Ask whether it was configured before there were tokens
  ansible.builtin.stat:
    path: /etc/rocinante/rocinante.yaml
    get_checksum: false
  register: configure_before
  check_mode: false

- name: Find out what the others have, where this host is new
  ansible.builtin.include_tasks: others.yml
  when: configure_is_new

- name: Write the first access tokens
  ansible.builtin.copy:
    # Of a cluster that serves without: the other nodes present none until the rotation.
    content: "{{ configure_first_tokens if configure_is_new else 'anonymous\n' }}"
    dest: /etc/rocinante/tokens
    owner: root
    group: rocinante
    mode: "0640"
  no_log: true
  vars:
    configure_first_tokens: "{{ configure_others_tokens | b64decode or configure_tokens | join('\n') ~ '\n' }}"
  # A host on which nothing was installed has no such group: nothing can be said of what a real run would do.
  when: (configure_join | bool or not configure_tokens_there.stat.exists) and not ansible_check_mode

- name: Leave other tokens than the inventory's as they are
  ansible.builtin.debug:
    msg: The access tokens of {{ inventory_hostname }} are not those of the inventory; playbooks/rotate_secrets.yml changes them.
  when: configure_tokens_there.stat.exists and configure_tokens_found != configure_tokens and not configure_join | bool

- name: Refuse mistakes in who may do what, in check mode too
  ansible.builtin.include_role:
    name: facts
    tasks_from: valid
  vars:
    facts_valid_command: [rocinante, access, check]
    facts_valid_text: "{{ {'callers': configure_access} | to_yaml }}"
  when: configure_access | length > 0 and ansible_check_mode

- name: Write who may do what
  ansible.builtin.copy:
    content: |
      # Written by Ansible from the inventory: it will be replaced.
      {{ {'callers': configure_access} | to_nice_yaml(indent=2, sort_keys=false, width=120) }}
    dest: /etc/rocinante/access.yaml
    owner: root
    group: rocinante
    mode: "0640"
    validate: rocinante access check %s
  register: configure_access_written
  # A host on which nothing was installed has neither the group nor the program.
  when: configure_access | length > 0 and (configure_tokens_there.stat.exists or not ansible_check_mode)

- name: Certificates, and how far it is with them
  ansible.builtin.import_tasks: tls.yml

- name: Refuse mistakes in the cluster's YAML, in check mode too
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
      ls /etc/rocinante

# A smaller datacenter cannot be rolled: its operator restarts the nodes, which must then find the new settings.
- name: Decide whether the configuration is staged until the node's restart
  ansible.builtin.set_fact:
    configure_staged: >-
      {{ facts_peers | length >= 3 and configure_before.stat.exists
         and configure_running.stdout_lines | default([]) | first | default('') in ['active', 'reloading']
         and lookup('ansible.builtin.template', 'node.settings.j2').splitlines() | last not in configure_running.stdout_lines }}

- name: Write the cluster's YAML
  ansible.builtin.template:
    src: rocinante.yaml.j2
    dest: "/etc/rocinante/rocinante.yaml{{ configure_suffix }}"
    owner: root
    group: root
    mode: "0644"
    validate: rocinante config check %s
  register: configure_written

- name: Write how this node is started
  ansible.builtin.template:
    src: node.env.j2
    dest: "/etc/rocinante/{{ facts_node.name }}.env"
    owner: root
    group: root
    mode: "0644"

- name: Write with which settings
  ansible.builtin.template:
    src: node.settings.j2
    dest: "/etc/rocinante/{{ facts_node.name }}.settings{{ configure_suffix }}"
    owner: root
    group: root
    mode: "0644"

# A mounted disk belongs to root when it is new, and to another user id when it comes from another host. The directory below
# a disk that is not mounted yet stays as it is: the node must not write there.
- name: Give the data directory to the node's user
  ansible.builtin.command:
    argv: [sh, -c, "{{ configure_owner_script }}", owner, "/var/lib/rocinante/{{ facts_node.name }}"]
  register: configure_owned
  changed_when: configure_owned.stdout | length > 0
  when: configure_running.stdout_lines | default([]) | first | default('') != 'active' and not ansible_check_mode
  vars:
    configure_owner_script: |
      [ -d "$1" ] || exit 0
      mountpoint --quiet "$1" || ! findmnt --fstab --mountpoint "$1" >/dev/null || exit 0
      find "$1/" -xdev -ignore_readdir_race -name lost+found -prune -o \
          ! -user rocinante -print -exec chown --no-dereference rocinante:rocinante {} +

- name: Start the node, and after every boot
  ansible.builtin.systemd_service:
    name: "rocinante@{{ facts_node.name }}"
    enabled: true
    state: started
    # A new cluster is ready when most of it is: the gate waits for that, for all of them.
    no_block: true
  when: configure_start and not ansible_check_mode

- name: Ask since when the node runs # noqa: command-instead-of-module  (the module has no such output)
  ansible.builtin.command:
    cmd: systemctl show --property=ExecMainStartTimestamp --timestamp=unix --value rocinante@{{ facts_node.name }}
  register: configure_since
  changed_when: false
  check_mode: false

- name: Ask since when its settings are what they are
  ansible.builtin.stat:
    path: "/etc/rocinante/{{ facts_node.name }}.settings"
    get_checksum: false
  register: configure_settings_file
  check_mode: false

- name: Say whether it runs with older settings
  ansible.builtin.set_fact:
    configure_restart_needed: >-
      {{ configure_staged or configure_settings_file.stat.exists and configure_since.stdout | length > 1
         and configure_settings_file.stat.mtime > configure_since.stdout[1:] | float + 1 }}
