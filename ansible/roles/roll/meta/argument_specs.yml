---
argument_specs:
  main:
    short_description: Does something to one node of a cluster that goes on serving
    description:
      - Gate (may one be lost?), hand leadership over if this node leads, act, gate again.
      - For plays with serial 1; whatever fails ends in a failure, so that the next node is not touched.
      - After a failure of the act or of the second gate it reverts the change, starts the node and waits until it serves.
        The last message reports whether it does, and otherwise has the command that brings it back.
    options:
      roll_role:
        type: str
        default: configure
        description: The role whose tasks are the act.
      roll_tasks:
        type: str
        default: restart
        description: Which tasks of that role.
      roll_what:
        type: str
        default: restart
        description: What the act is called in messages.
      roll_hand_over:
        type: bool
        default: true
        description: Whether the action stops the node. A leader then hands over first, and the recovery command is printed.
      roll_revert:
        type: str
        default: ""
        description: Which tasks of that role revert the act, if it fails or the node does not serve afterwards.
      roll_note:
        type: str
        default: ""
        description: A sentence for the message after a failure.
  order:
    short_description: The order in which nodes are rolled
    description: >-
      Makes the group C(rocinante_roll); a datacenter's followers, its leader, then the next datacenter. For a play that
      runs on all nodes and has passed the gate.
    options:
      roll_wanted:
        type: bool
        default: true
        description: Whether this node is one of them.
