---
# All nodes are lost and rebuilt from one daily backup while an agent keeps running. Then the secret is replaced.
scenario:
  name: rebuild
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
        - --inventory=${MOLECULE_PROJECT_DIRECTORY}/extensions/molecule/inventory/rebuild.yml
