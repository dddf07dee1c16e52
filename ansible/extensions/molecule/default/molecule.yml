---
# Follows the README with its own inventory and commands, and then handles the secrets that it has generated.
scenario:
  name: default
  test_sequence:
    - destroy
    - create
    - converge
    - verify
    - verify secrets.yml
    - destroy
ansible:
  env:
    ROCINANTE_LAB_SYSTEM: agents
  executor:
    args:
      ansible_playbook:
        - --inventory=${MOLECULE_PROJECT_DIRECTORY}/extensions/molecule/inventory/default.yml
