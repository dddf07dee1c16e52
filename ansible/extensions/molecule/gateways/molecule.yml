---
# The active gateway reboots while a client downloads through it, and then reclaims its address.
scenario:
  name: gateways
  test_sequence: [destroy, create, prepare, converge, verify, destroy]
ansible:
  env:
    ROCINANTE_LAB_SYSTEM: gateways
  executor:
    args:
      ansible_playbook:
        - --inventory=${MOLECULE_PROJECT_DIRECTORY}/extensions/molecule/inventory/gateways.yml
