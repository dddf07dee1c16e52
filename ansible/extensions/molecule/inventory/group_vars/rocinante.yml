---
rocinante_cluster: lab
rocinante_package: "{{ lab_packages }}/rocinante_now.deb"
ansible_user: admin
ansible_python_interpreter: /usr/bin/python3
