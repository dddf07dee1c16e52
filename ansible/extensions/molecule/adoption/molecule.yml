---
# A secure cluster of the previous release moves its secrets from the control machine to the nodes.
scenario:
  name: adoption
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
        - --inventory=${MOLECULE_PROJECT_DIRECTORY}/extensions/molecule/inventory/adoption.yml
