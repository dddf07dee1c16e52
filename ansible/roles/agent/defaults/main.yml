---
agent_token: ""
agent_timeout_s: 120
agent_update_token: true
agent_removed_host: ""
agent_before_tasks: ""
agent_after_tasks: ""
agent_replace_files: []
agent_allow_outage: false
