---
# Tokens, TLS and the CA change under six agents, four of them on a host without a node.
scenario:
  name: security
  test_sequence:
    - destroy
    - create
    - converge
    - verify balancers.yml
    - verify tokens.yml
    - verify tls.yml
    - verify authority.yml
    - verify
    - destroy
ansible:
  env:
    ROCINANTE_LAB_SYSTEM: agents
  executor:
    args:
      ansible_playbook:
        - --inventory=${MOLECULE_PROJECT_DIRECTORY}/extensions/molecule/inventory/security.yml
