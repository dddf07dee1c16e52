---
configure_cluster: "{{ rocinante_cluster }}"
configure_settings: "{{ rocinante_settings | default({}) }}"
configure_tokens: "{{ rocinante_tokens | default([]) }}"
configure_access: "{{ rocinante_access | default([]) | rocinante.cluster.hash_secrets }}"
configure_tls: "{{ rocinante_tls | default('') }}"
configure_tls_names: "{{ rocinante_tls_names | default([]) }}"
configure_tls_authority: "{{ rocinante_tls_authority | default('') }}"
configure_tls_certificate: "{{ rocinante_tls_certificate | default('') }}"
configure_tls_key: "{{ rocinante_tls_key | default('') }}"
configure_tls_chain: "{{ rocinante_tls_chain | default('') }}"
configure_join: false
configure_start: true
configure_stage: false
