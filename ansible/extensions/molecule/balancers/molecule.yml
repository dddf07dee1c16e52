---
# Two load balancers send a client to the same server, even after both HAProxy instances restart simultaneously. A rate
# limit applies across both hosts.
scenario:
  name: balancers
  test_sequence: [destroy, create, prepare, converge, verify, destroy]
ansible:
  env:
    ROCINANTE_LAB_SYSTEM: balancers
  executor:
    args:
      ansible_playbook:
        - --inventory=${MOLECULE_PROJECT_DIRECTORY}/extensions/molecule/inventory/balancers.yml
