---
argument_specs:
  main:
    short_description: Saves the state of a datacenter to a file on the machine that Ansible runs on
    description:
      - The first host of each datacenter that responds saves the leader's state; if it fails, the next one does. The file
        is checked by C(rocinante snapshot save) before it has its name, and its digest is compared after the copy.
      - Fails at the end if a datacenter of the play was not saved.
    options: &options
      backup_directory:
        type: str
        default: "{{ rocinante_backups | default(lookup('ansible.builtin.env', 'PWD') ~ '/backups') }}"
        description: Where the files go on the machine that Ansible runs on; one a datacenter, named by cluster, datacenter and time.
      backup_scratch:
        type: path
        default: /var/lib/rocinante
        description: Where the host has room for the file for a moment.
      backup_file:
        type: str
        default: ""
        description: Of restore, the file on the machine that Ansible runs on, with its whole path.
      backup_confirm:
        type: str
        default: ""
        description: Of restore, the name of the datacenter whose state is replaced; without it nothing happens.
      backup_from_cluster:
        type: str
        default: ""
        description: For restore, the name of another cluster whose backup is accepted.
      backup_data:
        type: path
        default: "/var/lib/rocinante/{{ facts_node.name }}"
        description: The node's data directory, as the unit has it.
  restore:
    short_description: Replaces the state of one datacenter by that in a file
    description:
      - Checks the file's cluster and datacenter and the free space, and tries the restore on every node. Then all nodes are
        stopped, their data is moved aside (not removed), the file is restored, and they are started as a new cluster.
      - After a failure the nodes are started again, all with the previous data or all with the restored data. The play
        must not set C(max_fail_percentage).
    options: *options
  wait:
    short_description: Waits for a restored datacenter, and returns to the previous data if it elects no leader
    options: *options
  check_space:
    short_description: Refuses a salvage or restore without enough free space
    options: *options
  salvage:
    short_description: Saves what is left of a datacenter that lost its majority, from the data of nodes that are stopped
    description:
      - All its nodes are stopped. Every data directory that there is is saved to a file; the one that goes furthest (the
        highest term, then the highest entry) is brought to the machine that Ansible runs on.
      - Sets C(backup_file) to it, for C(restore).
    options: *options
  schedule:
    short_description: Enables scheduled backups on the host, or disables those that this role enabled
    description:
      - Configures rocinante-backup.timer by drop-ins. Takes a backup at once after a change, and if the last one failed.
    options: &schedule
      backup_schedule:
        type: str
        default: "{{ rocinante_backup_schedule | default('', true) }}"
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
    short_description: Refuses invalid settings of scheduled backups, and changes nothing
    options: *schedule
