---
roll_role: configure
roll_tasks: restart
roll_what: restart
roll_wanted: true
roll_revert: ""
roll_note: ""
