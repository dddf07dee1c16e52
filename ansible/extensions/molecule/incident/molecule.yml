---
# Leaked tokens and a leaked CA are revoked while a node, an agent's host and another datacenter are down.
scenario:
  name: incident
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
        - --inventory=${MOLECULE_PROJECT_DIRECTORY}/extensions/molecule/inventory/incident.yml
