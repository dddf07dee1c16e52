---
configure_cluster: "{{ rocinante_cluster }}"
configure_settings: "{{ rocinante_settings | default({}) }}"
configure_tokens: "{{ rocinante_tokens | default(['anonymous']) }}"
configure_access: "{{ rocinante_access | default([]) }}"
configure_tls: "{{ rocinante_tls | default(false) }}"
configure_tls_directory: "{{ rocinante_tls_directory | default(inventory_dir ~ '/certificates') }}"
configure_clients_know: false
configure_join: false
configure_start: true
configure_stage: false
