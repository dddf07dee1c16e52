---
gate_lag_max: 2000
gate_patience_s: 120
gate_spare: false
gate_except: []
gate_allow_alarms: false
gate_majority: false
