---
# Tokens, TLS and the CA change under six agents, four of them on a host without a node.
scenario:
  name: security
  test_sequence:
    - create
    - converge
    - side_effect balancers.yml
    - side_effect tokens.yml
    - side_effect tls.yml
    - side_effect authority.yml
    - destroy
ansible:
  env:
    ROCINANTE_LAB_SYSTEM: agents
  executor:
    args:
      ansible_playbook:
        - --inventory=${MOLECULE_PROJECT_DIRECTORY}/extensions/molecule/inventory/security.yml
