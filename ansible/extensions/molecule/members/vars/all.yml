---
# For all runs of this scenario: the nodes require TLS and a token, and have IPv6 addresses.
rocinante_tls: true
rocinante_tls_directory: "{{ lab_directory }}/certificates"
rocinante_tokens: [nodes-0123456789abcdef]
rocinante_address: "{{ ansible_host | regex_replace('^10[.]81[.]([0-9]+)[.]([0-9]+)$', 'fd81:0:0:\\1::\\2') }}"
