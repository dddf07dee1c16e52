---
# The second node of the rolling upgrade gets a package that cannot start.
rocinante_package: "{{ lab_packages }}/rocinante_{{ 'bad' if inventory_hostname == 'dc1b' else 'now' }}.deb"
