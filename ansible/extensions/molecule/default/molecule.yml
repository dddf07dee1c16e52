---
# Deploys two datacenters from scratch, checks idempotence, and verifies the result.
scenario:
  name: default
  test_sequence: [destroy, create, converge, idempotence, verify, destroy]
ansible:
  executor:
    args:
      ansible_playbook:
        - --inventory=${MOLECULE_PROJECT_DIRECTORY}/extensions/molecule/inventory/two.yml
