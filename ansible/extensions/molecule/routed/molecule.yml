---
# Gateways with BGP in two secure routed datacenters. Their clients stay connected through mistakes, maintenance, reboots and
# a retirement.
scenario:
  name: routed
  test_sequence:
    - destroy
    - create
    - converge
    - verify mistakes.yml
    - verify deploy.yml
    - verify procedures.yml
    - verify evacuation.yml
    - verify
    - destroy
ansible:
  env:
    ROCINANTE_LAB_SYSTEM: agents
  executor:
    args:
      ansible_playbook:
        - --inventory=${MOLECULE_PROJECT_DIRECTORY}/extensions/molecule/inventory/routed.yml
