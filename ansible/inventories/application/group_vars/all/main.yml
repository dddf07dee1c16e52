---
# Put the variables vault_* into vault.yml in this directory, so that both the nodes and the agents see them:
#   for name in node proxy gateway deploy; do echo "vault_${name}_token: $(openssl rand -base64 32)"; done |
#     ansible-vault encrypt --output vault.yml
rocinante_cluster: example
rocinante_datacenter: dc1
rocinante_package: "{{ inventory_dir }}/rocinante.deb"
