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
      case $1 in /*) keep= ;; *) keep=--no-upgrade ;; esac
      if plan=$(apt-get --simulate $keep --no-install-recommends install "$@"); then
          echo "$plan" | grep '^Inst ' | grep -qv '^Inst rocinante ' || exit 0
      fi
      apt-get --quiet update || true
