---
# A fourth node joins a cluster of three, and the first node, which is the leader, leaves. Then a host is lost: its node
# is removed, and the first host replaces it.
scenario:
  name: members
ansible:
  executor:
    args:
      ansible_playbook:
        - --inventory=${MOLECULE_PROJECT_DIRECTORY}/extensions/molecule/inventory/four.yml
        - --extra-vars=@${MOLECULE_PROJECT_DIRECTORY}/extensions/molecule/members/vars/all.yml
  playbooks:
    prepare: prepare.yml
