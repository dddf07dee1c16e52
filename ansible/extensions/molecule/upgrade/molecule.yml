---
# Two linked datacenters and two gateways start on the previous release.
scenario:
  name: upgrade
  test_sequence:
    - destroy
    - create
    - converge
    - verify rollback.yml
    - verify hold.yml
    - verify upgrade.yml
    - verify finalize.yml
    - verify
    - verify failover.yml
    - verify tokens.yml
    - destroy
ansible:
  env:
    ROCINANTE_LAB_SYSTEM: agents
  executor:
    args:
      ansible_playbook:
        - --inventory=${MOLECULE_PROJECT_DIRECTORY}/extensions/molecule/inventory/upgrade.yml
