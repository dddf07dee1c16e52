---
# Restarts, failures, restores and member changes in a datacenter with TLS, a token, IPv6 addresses and agents.
scenario:
  name: recovery
  test_sequence:
    - destroy
    - create
    - converge
    - verify settings.yml
    - verify failures.yml
    - verify backup.yml
    - verify lost_majority.yml
    - verify members.yml
    - verify
    - destroy
ansible:
  executor:
    args:
      ansible_playbook:
        - --inventory=${MOLECULE_PROJECT_DIRECTORY}/extensions/molecule/inventory/four.yml
        - --inventory=${MOLECULE_PROJECT_DIRECTORY}/extensions/molecule/inventory/recovery.yml
