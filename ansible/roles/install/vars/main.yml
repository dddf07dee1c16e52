---
install_source: "{{ 'url' if '://' in install_package else 'apt' if install_package is match('apt:') else 'file' }}"
install_apt_version: "{{ install_package | regex_replace('^apt:', '') }}"
# A download is named after everything that was verified for it, so a cached file is never used for another checksum, repository or key.
install_download_name: >-
  {{ install_checksum | lower | replace(':', '-') if install_source == 'url'
     else 'apt-' ~ [install_apt_source, install_key.stat.checksum, install_apt_version, install_apt_architecture] | join(' ') | hash('sha256') }}
# The .deb on the control machine.
install_local_file: >-
  {{ (install_package if install_package is abs else install_located) if install_source == 'file'
     else install_download_directory | expanduser ~ '/' ~ install_download_name ~ '.deb' }}
install_label: "{{ install_package | basename }}"

# dpkg-query prints STATE/VERSION of the installed package.
install_state: "{{ install_found.stdout.split('/') | first if install_found.rc == 0 else 'not-installed' }}"
install_version: "{{ install_found.stdout.split('/') | last if install_found.rc == 0 else '' }}"
install_new_version: "{{ install_package_info.split('/') | last }}"
install_is_present: "{{ install_state not in ['not-installed', 'config-files'] }}"
install_is_complete: "{{ install_state in ['installed', 'triggers-pending', 'triggers-awaited'] }}"
# A run that changes no version needs the file only for a host that lacks the package.
install_keeps_installed: >-
  {{ install_keeps_version | default(false) and install_source == 'file' and install_is_complete and not install_is_unused
     and [playbook_dir, inventory_dir | default(playbook_dir, true), '.' | realpath] | product([install_package | expanduser])
         | map('path_join') | select('file') | list | length == 0 }}
install_is_other: "{{ not install_is_complete or install_version != install_new_version }}"
install_is_older: "{{ install_compared.rc | default(1) == 0 }}"
# Named by version, so that the previous package remains available for a rollback.
install_file: "{{ install_directory }}/rocinante_{{ install_new_version }}.deb"
install_previous_file: "{{ install_directory }}/rocinante_{{ install_before }}.deb"

# The versions that the new one replaces or has to work with: the installed one, and those that run in the datacenter.
install_current_versions: >-
  {{ ([install_version] + (gate_status.stdout | default('{}', true) | from_json).nodes | default([])
                          | selectattr('version', 'defined') | map(attribute='version') | list)
     | select('search', install_release_pattern) | unique | list }}
# A release is MAJOR.MINOR; patch versions and development builds belong to it.
install_release_pattern: '([0-9]+)[.]([0-9]+)'
install_new_release: "{{ install_new_version | regex_findall(install_release_pattern) | first | map('int') | list }}"
install_current_releases: >-
  {{ install_current_versions | map('regex_findall', install_release_pattern) | map('first') | map('map', 'int') | map('list') | list }}
install_changes_major: "{{ install_current_releases | map('first') | select('lt', install_new_release[0]) | list | length > 0 }}"
# The releases between a current version and the new one. The numbers do not show which release ended a major version; the changelog does.
install_skipped: >-
  {%- set new = install_new_release -%}
  {%- set known = install_changelog.stdout | default('') | regex_findall('(?m)^## ' ~ install_release_pattern) | map('map', 'int') | map('list') | list -%}
  {%- set found = [] -%}
  {%- for current in install_current_releases -%}
  {%- set low, high = [current, new] | sort -%}
  {%- for minor in range(low[1] + 1, high[1]) if low[0] == high[0] -%}
  {%- set _ = found.append([high[0], minor]) -%}
  {%- endfor -%}
  {%- for release in known + [[new[0], 0]] if current < release < new -%}
  {%- set _ = found.append(release) -%}
  {%- endfor -%}
  {%- endfor -%}
  {{ found | sort | map('join', '.') | unique | list }}

# Exits as soon as no other process holds a lock of dpkg, and prints "waited" if one did.
install_lock_script: |
  import fcntl, sys, time
  deadline, waited = time.monotonic() + int(sys.argv[1]), False
  while True:
      try:
          for name in ("lock-frontend", "lock"):
              with open(f"/var/lib/dpkg/{name}", "a") as file:
                  fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
          break
      except BlockingIOError:
          if time.monotonic() > deadline:
              print("timeout")
              sys.exit()
          waited = True
          time.sleep(1)
  print("waited" if waited else "free")
install_lock_error: locked by another process
install_lock_retries: "{{ install_lock_timeout_s | int // 2 + 1 }}"

# After a failed upgrade.
install_is_replaced: "{{ install_after.stdout != 'installed/' ~ install_before }}"
# A failed first deployment may have installed the wrong package.
install_is_unused: "{{ facts_identity.leftovers | default({}) | length > 0 }}"
