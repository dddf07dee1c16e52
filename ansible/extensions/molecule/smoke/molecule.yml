---
# The scenario of .ci/run: one host with an agent is deployed with the previous release, upgraded, and migrated to TLS.
scenario:
  name: smoke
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
        - --inventory=${MOLECULE_PROJECT_DIRECTORY}/extensions/molecule/inventory/smoke.yml
