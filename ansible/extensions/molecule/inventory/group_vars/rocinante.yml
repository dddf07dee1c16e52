---
rocinante_cluster: lab
rocinante_package: "{{ lab_packages }}/rocinante_{{ 'previous' if '--previous' in lab_package_options else 'now' }}.deb"
