---
# Settings shared by all scenarios. ../../../tests/e2e/hosts creates the hosts: systemd containers with their own
# networks. `molecule test -s NAME` runs one scenario; `make molecule` also builds the package, enforces a timeout,
# checks the recap and detects leftovers. The playbooks load the roles from this tree, because concurrent scenarios
# would overwrite each other's copy in ~/.ansible.
prerun: false
ansible:
  executor:
    backend: ansible-playbook
  env:
    # Its ansible-playbook runs in the lab's network namespace.
    PATH: ${MOLECULE_PROJECT_DIRECTORY}/../tests/e2e/hosts/bin:${PATH}
    ANSIBLE_ROLES_PATH: ${MOLECULE_PROJECT_DIRECTORY}/roles
    ANSIBLE_COLLECTIONS_PATH: ${MOLECULE_PROJECT_DIRECTORY}/collections
    ANSIBLE_CALLBACK_PLUGINS: ${MOLECULE_PROJECT_DIRECTORY}/../tests/e2e/hosts/plugins
    # These wrappers use the lab's keys. As inventory variables they would be templated for every
    # task.
    ANSIBLE_SSH_EXECUTABLE: /var/lib/rocinante-lab/m${MOLECULE_SCENARIO_NAME}/ssh
    ANSIBLE_SCP_EXECUTABLE: /var/lib/rocinante-lab/m${MOLECULE_SCENARIO_NAME}/scp
    ANSIBLE_SFTP_EXECUTABLE: /var/lib/rocinante-lab/m${MOLECULE_SCENARIO_NAME}/sftp
    ANSIBLE_SSH_CONTROL_PATH_DIR: /var/lib/rocinante-lab/m${MOLECULE_SCENARIO_NAME}/control
    # Unbuffered, Python reads a pipelined module one byte at a time.
    PYTHONUNBUFFERED: ""
  cfg:
    defaults:
      gathering: explicit
      timeout: 60
      callback_result_format: yaml
    ssh_connection:
      pipelining: true
      # Without the default compression, which costs seconds for each copy of the package.
      ssh_args: -o ControlMaster=auto -o ControlPersist=300s -o ServerAliveInterval=5
  playbooks:
    create: ../create.yml
    destroy: ../destroy.yml
    converge: converge.yml
    verify: verify.yml
