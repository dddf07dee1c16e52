---
# A new cloud image has no package lists, or outdated ones. A host that needs no download may have no mirror, and one
# broken repository must not block the others: the installation reports what is missing.
- name: Update the package lists if apt has to download a package
  ansible.builtin.command:
    argv: "{{ ['sh', '-c', install_lists_script, 'lists'] + install_apt_names }}"
    expand_argument_vars: false
  register: install_lists
  changed_when: install_lists.stdout | length > 0
  vars:
    install_lists_script: |
      case $1 in
      /*) plan=$(apt-get --simulate install "$1") && ! echo "$plan" | grep '^Inst ' | grep -qv '^Inst rocinante ' ;;
      *) states=$(dpkg-query --show --showformat='${db:Status-Status}\n' "$@") && ! echo "$states" | grep -qvx installed ;;
      esac && exit 0
      apt-get --quiet update || true
