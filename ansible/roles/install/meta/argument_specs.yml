---
argument_specs:
  main:
    short_description: Installs the package unless another version is installed
    description:
      - Fails if the node has another version. Use upgrade.yml to replace it.
    options: &options
      install_package:
        type: str
        default: "{{ rocinante_package }}"
        description: >-
          The .deb as a file on the control machine, as an http or https URL, or as C(apt:VERSION) for a version in the
          apt repository. The control machine downloads it.
      install_checksum:
        type: str
        default: "{{ rocinante_package_checksum | default('') }}"
        description: C(sha256:DIGEST) or C(sha512:DIGEST) of the file. Required for a URL.
      install_apt_source:
        type: str
        default: "{{ rocinante_apt_source | default('') }}"
        description: The apt repository, as C(URL SUITE COMPONENT) or C(URL ./). Required for C(apt:VERSION).
      install_apt_key:
        type: str
        default: "{{ rocinante_apt_key | default('') }}"
        description: The file with the repository's public key, on the control machine. Required for C(apt:VERSION).
      install_apt_architecture:
        type: str
        default: amd64
        description: The Debian architecture of the host, for the download from the apt repository.
      install_download_directory:
        type: str
        default: "{{ lookup('ansible.builtin.env', 'XDG_CACHE_HOME') | default('~/.cache', true) }}/rocinante"
        description: The download cache on the control machine.
      install_directory:
        type: path
        default: /var/cache/rocinante
        description: The directory for the package on the host.
      install_lock_timeout_s:
        type: int
        default: 300
        description: How long to wait for another process to release dpkg's lock, in seconds.
      install_finalize:
        type: bool
        default: "{{ rocinante_finalize_upgrade | default(false) }}"
        description: Whether this run finalizes a held upgrade. C(plan) then rejects an older package.
  missing:
    short_description: Installs the package on a host that runs only agents
    description: If the host has another version, it keeps it, and C(install_mismatch) describes the difference.
    options: *options
  plan:
    short_description: Decides whether to upgrade the node, and rejects a package that cannot read the cluster's data or skips a release
    description:
      - Run on all nodes, after the health check and before any change.
      - Sets C(install_due). A node that already runs the package's version is skipped.
    options: *options
  stage:
    short_description: Copies the package to the host, and rejects it if its dependencies cannot be met
    description:
      - Run after C(plan) and before any node stops. The host keeps this package and the installed one.
      - An older package must also accept the host's configuration files.
    options: *options
  upgrade:
    short_description: Waits for dpkg's lock, stops the node, installs the package, starts the node
    description: Run by the roll role, one host at a time. After a failure it runs C(revert).
    options: *options
  revert:
    short_description: Reinstalls the previous package after a failed upgrade, and starts the node
    description: The previous package must be in C(install_directory).
    options: *options
  finalize:
    short_description: Finalizes a held upgrade, once for each datacenter
    description: Fails unless all members are healthy and run the new release.
    options: *options
