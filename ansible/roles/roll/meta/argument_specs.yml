---
argument_specs:
  main:
    short_description: Applies an action to one node while the cluster keeps serving
    description:
      - Checks that the cluster can lose a node, transfers leadership if this node is the leader, runs the action, and
        checks the health again.
      - For plays with serial 1. Any error fails the play, so that the next node is not changed.
      - If the action or the second health check fails, the role reverts the change, starts the node and waits until it
        serves. The final message reports whether it does, and otherwise includes the recovery command.
    options:
      roll_role:
        type: str
        default: configure
        description: The role that implements the action.
      roll_tasks:
        type: str
        default: restart
        description: The task file of that role.
      roll_what:
        type: str
        default: restart
        description: The name of the action in messages.
      roll_revert:
        type: str
        default: ""
        description: The task file of that role that reverts the action if it fails or the node does not serve afterwards.
      roll_note:
        type: str
        default: ""
        description: A sentence to add to the failure message.
  order:
    short_description: Determines the order of a rolling update
    description: >-
      Creates the group C(rocinante_roll) with a datacenter's followers, then its leader, then the next datacenter. For
      a play that runs on all nodes and has passed the health check.
    options:
      roll_wanted:
        type: bool
        default: true
        description: Whether to include this node.
