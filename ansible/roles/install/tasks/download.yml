---
# Runs in check mode too: only the control machine's cache is written, and the version checks need the file.
- name: Download the package to the control machine
  delegate_to: localhost
  become: false
  vars:
    ansible_become: false # an inventory's variable would override the keyword
  check_mode: false
  # The first host fills the cache for the others.
  throttle: 1
  block:
    - name: Require a checksum for a URL
      ansible.builtin.assert:
        that:
          - install_package is match('https?://')
          - install_checksum is match('(sha256:[0-9a-fA-F]{64}|sha512:[0-9a-fA-F]{128})$')
        fail_msg: >-
          Nothing was done. A package URL must begin with http:// or https://, and needs rocinante_package_checksum:
          sha256:DIGEST (sha256sum prints the digest)
        quiet: true
      when: install_source == 'url'

    - name: Create the download directory
      ansible.builtin.file:
        path: "{{ install_download_directory }}"
        state: directory
        mode: u+rwx
      changed_when: false
      when: install_source == 'url'

    - name: Download the package and verify its checksum
      ansible.builtin.get_url:
        url: "{{ install_package }}"
        checksum: "{{ install_checksum | lower }}"
        dest: "{{ install_local_file }}"
        mode: "0644"
        timeout: 60
      changed_when: false
      when: install_source == 'url'

    - name: Read the signing key of the repository
      ansible.builtin.stat:
        path: "{{ install_apt_key if install_apt_key is abs else install_located }}"
        follow: true
        checksum_algorithm: sha256
      register: install_key
      when: install_source == 'apt' and install_apt_key | length > 0

    - name: Require a repository, its signing key and a version
      ansible.builtin.assert:
        that:
          - install_apt_version is match('[0-9][0-9A-Za-z.+~:-]*$')
          - install_apt_source is match('[a-z+]+:[^ \t\n]+( +[^ \t\n]+)+$')
          - install_key.stat.checksum is defined
        fail_msg: >-
          Nothing was done. A package from an apt repository needs an exact version (rocinante_package: apt:0.11.0),
          rocinante_apt_source (URL SUITE COMPONENT) and rocinante_apt_key (a readable file with the repository's public key). They are
          '{{ install_package }}', '{{ install_apt_source }}' and '{{ install_apt_key }}'
        quiet: true
      when: install_source == 'apt'

    - name: Download the package from the repository and verify its signature
      ansible.builtin.command:
        argv:
          - sh
          - "{{ role_path }}/files/download_from_apt.sh"
          - "{{ install_apt_source }}"
          - "{{ install_key.stat.path }}"
          - "{{ install_apt_version }}"
          - "{{ install_apt_architecture }}"
          - "{{ install_local_file }}"
        creates: "{{ install_local_file }}"
      changed_when: false
      when: install_source == 'apt'
