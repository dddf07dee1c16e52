---
# Users of PHP, MCP and Socket.IO keep their sessions while the affinity agent is upgraded, killed and given a token.
scenario:
  name: sessions
  test_sequence:
    - destroy
    - create
    - converge
    - verify
    - destroy
ansible:
  executor:
    args:
      ansible_playbook:
        - --inventory=${MOLECULE_PROJECT_DIRECTORY}/extensions/molecule/inventory/sessions.yml
