---
rocinante_cluster: lab
rocinante_package: "{{ lab_packages }}/rocinante_{{ 'previous' if rocinante_datacenter in lab_previous else 'now' }}.deb"
ansible_user: admin
ansible_python_interpreter: /usr/bin/python3
