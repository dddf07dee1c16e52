---
# A VRRP pair with services on Debian 13, which the previous release's own collection has deployed.
scenario:
  name: vrrp
  test_sequence:
    - destroy
    - create
    - converge
    - verify upgrade.yml
    - verify secure.yml
    - verify
    - destroy
ansible:
  env:
    ROCINANTE_LAB_SYSTEM: agents13
  executor:
    args:
      ansible_playbook:
        - --inventory=${MOLECULE_PROJECT_DIRECTORY}/extensions/molecule/inventory/vrrp.yml
        - --inventory=${MOLECULE_PROJECT_DIRECTORY}/extensions/molecule/inventory/vrrp_active.yml
