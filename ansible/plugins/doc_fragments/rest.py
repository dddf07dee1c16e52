"""Documents the options with which the modules reach the cluster."""


class ModuleDocFragment:
    DOCUMENTATION = r"""
options:
  endpoints:
    description:
      - The REST addresses of the nodes of one datacenter, such as V(https://10.1.0.11:7401).
      - If a node is down or knows no leader, the module uses the next one.
    type: list
    elements: str
    required: true
  token:
    description:
      - The access token. If C(rocinante access token) has printed it on a node, it includes the CA.
      - The default is the environment variable E(ROCINANTE_TOKEN) of the host that runs the module.
    type: str
  ca_path:
    description:
      - A PEM file with the CA of the nodes' certificates, on the host that runs the module.
      - By default, the module trusts the CAs in O(token), or else those of the system.
    type: path
  client_cert:
    description:
      - A PEM file with a client certificate, which identifies the caller instead of O(token).
    type: path
  client_key:
    description:
      - A PEM file with the private key of O(client_cert), unless that file contains it.
    type: path
  timeout:
    description:
      - The number of seconds for which one request is retried on all nodes.
    type: int
    default: 30
notes:
  - The module uses only the REST API, so the host that runs it needs no Rocinante package.
  - It connects to the nodes directly, ignores proxy variables, and follows no redirect.
  - To set the connection options of both modules once, use C(group/rocinante.cluster.backends) in C(module_defaults).
"""
