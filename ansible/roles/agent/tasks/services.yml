---
# Installs the services of a gateway or a director from the option agent_services_option. agent_services_command gets
# the path of a temporary copy as its last argument, and its output remains in agent_services_checked.
- name: Validate the services
  ansible.builtin.command:
    argv: "{{ ['sh', '-c', agent_services_script, 'check'] + agent_services_command }}"
    stdin: "{{ lookup('rocinante.cluster.services', agent_services_option) }}"
    expand_argument_vars: false
  register: agent_services_checked
  changed_when: false
  check_mode: false
  # Exit status 127 means that the package is not installed yet.
  failed_when: agent_services_checked.rc | default(1) not in ([0, 127] if ansible_check_mode else [0])
  vars:
    agent_services_script: |
      directory=$(mktemp -d) && trap 'rm -r "$directory"' EXIT && cd "$directory" && cat >services.yaml && "$@" services.yaml

# The agent loads a replaced file without a restart.
- name: Write the services file
  ansible.builtin.copy:
    content: "{{ lookup('rocinante.cluster.services', agent_services_option) }}"
    dest: "{{ agent_services_file }}"
    owner: root
    group: root
    mode: "0644"
