---
# Put the variable vault_deploy_token into vault.yml in this directory:
#   echo "vault_deploy_token: $(openssl rand -base64 32)" | ansible-vault encrypt --output vault.yml
rocinante_cluster: example
rocinante_datacenter: dc1
rocinante_package: "{{ inventory_dir }}/rocinante.deb"
