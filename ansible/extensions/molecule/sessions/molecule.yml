---
# Ansible manages two nginx proxies, whose users stay logged in through upgrades, changes and a deployment. Then users
# of PHP, MCP and Socket.IO keep their sessions while the affinity agent is upgraded, killed and given a token.
scenario:
  name: sessions
  test_sequence:
    - destroy
    - create
    - converge
    - verify upgrade.yml
    - verify changes.yml
    - verify
    - destroy
ansible:
  env:
    ROCINANTE_LAB_SYSTEM: proxies
  executor:
    args:
      ansible_playbook:
        - --inventory=${MOLECULE_PROJECT_DIRECTORY}/extensions/molecule/inventory/sessions.yml
