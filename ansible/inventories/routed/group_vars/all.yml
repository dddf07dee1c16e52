---
# ../../application shows how to add TLS and tokens.
rocinante_cluster: example
rocinante_package: rocinante.deb
