---
uninstall_confirm: ""
uninstall_data: false
uninstall_backups: false
