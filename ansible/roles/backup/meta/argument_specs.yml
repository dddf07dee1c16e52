---
argument_specs:
  main:
    short_description: Backs up a datacenter to a file on the control machine
    description:
      - The first responding host of each datacenter saves the leader's state; if it fails, the next one does.
        C(rocinante snapshot save) verifies the file before renaming it into place, and its digest is compared after the
        copy.
      - Fails at the end if a datacenter of the play was not saved.
    options: &options
      backup_directory:
        type: str
        default: "{{ rocinante_backups | default(lookup('ansible.builtin.env', 'PWD') ~ '/backups') }}"
        description: The backup directory on the control machine. Each datacenter gets one file, named by cluster, datacenter and time.
      backup_scratch:
        type: path
        default: /var/lib/rocinante
        description: The directory on the host that holds the file temporarily.
      backup_file:
        type: str
        default: ""
        description: For restore and secrets, the full path of the backup file on the control machine.
      backup_secrets:
        type: str
        default: ""
        choices: ["", host]
        description: For restore, C(host) keeps the nodes' secret although the saved cluster had another one.
      backup_confirm:
        type: str
        default: ""
        description: For restore, the name of the datacenter to restore. Without it nothing is changed.
      backup_from_cluster:
        type: str
        default: ""
        description: For restore, the name of another cluster whose backup is accepted.
      backup_data:
        type: path
        default: "/var/lib/rocinante/{{ facts_node.name }}"
        description: The node's data directory, as set in the systemd unit.
  restore:
    short_description: Restores one datacenter from a backup file
    description:
      - Checks the file's cluster and datacenter and the free space, and runs a trial restore on every node. Then all nodes are
        stopped, their data is moved aside (not removed), the file is restored, and they are started as a new cluster.
      - After a failure the nodes are started again, all with the previous data or all with the restored data. The play
        must not set C(max_fail_percentage).
    options: *options
  wait:
    short_description: Waits for a restored datacenter, and rolls back to the previous data if it elects no leader
    options: *options
  check_space:
    short_description: Verifies that there is enough free space for a salvage or restore
    options: *options
  salvage:
    short_description: Saves the surviving data of a datacenter that lost its majority, from the data directories of stopped nodes
    description:
      - Stops all nodes and saves each existing data directory to a file. The most recent one (highest term, then
        highest index) is fetched to the control machine.
      - Sets C(backup_file) to that file, for C(restore).
    options: *options
  secrets:
    short_description: Gives an empty host the secrets of a backup
    description:
      - Installs the CA, the node token and the generated callers from the archive next to C(backup_file).
    options: *options
  schedule:
    short_description: Enables scheduled backups on the host, or disables those that this role enabled
    description:
      - Configures rocinante-backup.timer with drop-ins. Takes a backup immediately after a change, and if the last one failed.
    options: &schedule
      backup_schedule:
        type: str
        default: "{{ rocinante_backup_schedule | default('daily') or '' }}"
        description: When backups run, as OnCalendar of systemd.time(7). Empty turns them off.
      backup_keep:
        type: int
        default: "{{ rocinante_backup_keep | default(7) }}"
        description: How many backups each host keeps.
      backup_max_age:
        type: str
        default: "{{ rocinante_backup_max_age | default('26h') }}"
        description: The age of the last good backup at which the alert fires.
      backup_host_directory:
        type: str
        default: "{{ rocinante_backup_directory | default('/var/backups/rocinante') }}"
        description: The directory for scheduled backups, on the host.
  check_schedule:
    short_description: Validates the backup schedule settings without changing anything
    options: *schedule
