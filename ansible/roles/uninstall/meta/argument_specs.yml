---
argument_specs:
  main:
    short_description: Removes the package, its units, tokens, keys and configuration from a host
    description:
      - Rejects a host that is still a member of a datacenter that C(uninstall_confirm) does not name.
      - The user C(rocinante) stays, because it may still own files.
    options: &options
      uninstall_confirm:
        type: raw
        default: ""
        description: The hosts and datacenters to uninstall, by their exact names, as a list or separated by commas. A datacenter includes its agents.
      uninstall_data:
        type: bool
        default: false
        description: Whether the node's data and audit logs are deleted too. A mounted disk is emptied and stays mounted.
      uninstall_backups:
        type: bool
        default: false
        description: Whether the scheduled backups that this host wrote are deleted too. Other files in their directory stay.
  select:
    short_description: Creates the group C(uninstall_targets) of the confirmed hosts
    description: Rejects unknown names, and a run that excludes some of these hosts. Does not connect to any host.
    options: *options
