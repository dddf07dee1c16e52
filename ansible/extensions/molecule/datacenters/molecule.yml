---
# One of two linked datacenters is partitioned under load, upgraded, and reconnected.
scenario:
  name: datacenters
  test_sequence: [destroy, create, prepare, converge, verify, destroy]
ansible:
  executor:
    args:
      ansible_playbook:
        - --inventory=${MOLECULE_PROJECT_DIRECTORY}/extensions/molecule/inventory/two.yml
