---
install_package: "{{ rocinante_package }}"
install_checksum: "{{ rocinante_package_checksum | default('') }}"
install_apt_source: "{{ rocinante_apt_source | default('') }}"
install_apt_key: "{{ rocinante_apt_key | default('') }}"
install_apt_architecture: amd64
install_download_directory: "{{ lookup('ansible.builtin.env', 'XDG_CACHE_HOME') | default('~/.cache', true) }}/rocinante"
install_directory: /var/cache/rocinante
install_lock_timeout_s: 300
install_finalize: "{{ rocinante_finalize_upgrade | default(false) }}"
