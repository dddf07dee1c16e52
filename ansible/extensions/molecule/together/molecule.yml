---
# Runs the default and upgrade scenarios in one lab, for `.ci/run`: deploys two datacenters from scratch, checks
# idempotence, and then upgrades the larger one.
scenario:
  name: together
  test_sequence:
    - destroy
    - create
    - converge
    - idempotence
    - verify
    - side_effect
    - verify ../upgrade/verify.yml
    - destroy
ansible:
  executor:
    args:
      ansible_playbook:
        - --inventory=${MOLECULE_PROJECT_DIRECTORY}/extensions/molecule/inventory/three_and_one.yml
        - '--extra-vars={"lab_inventory": "three_and_one.yml"}'
  playbooks:
    converge: ../default/converge.yml
    side_effect: side_effect.yml
    verify: ../default/verify.yml
