---
roll_role: configure
roll_tasks: restart
roll_what: restart
roll_hand_over: true
roll_wanted: true
roll_revert: ""
roll_note: ""
roll_degraded: false
