---
# Restarts, failures, restores and member changes in a datacenter with TLS, a token, IPv6 addresses and agents.
scenario:
  name: recovery
  test_sequence:
    - create
    - converge
    - side_effect settings.yml
    - side_effect failures.yml
    - side_effect backup.yml
    - side_effect lost_majority.yml
    - side_effect members.yml
    - destroy
ansible:
  executor:
    args:
      ansible_playbook:
        - --inventory=${MOLECULE_PROJECT_DIRECTORY}/extensions/molecule/inventory/four.yml
        - --inventory=${MOLECULE_PROJECT_DIRECTORY}/extensions/molecule/inventory/recovery.yml
