---
# Two linked datacenters and two gateways start on the previous release.
scenario:
  name: upgrade
  test_sequence:
    - create
    - converge
    - side_effect rollback.yml
    - side_effect upgrade.yml
    - verify
    - side_effect failover.yml
    - side_effect tokens.yml
    - destroy
ansible:
  env:
    ROCINANTE_LAB_SYSTEM: agents
  executor:
    args:
      ansible_playbook:
        - --inventory=${MOLECULE_PROJECT_DIRECTORY}/extensions/molecule/inventory/upgrade.yml
