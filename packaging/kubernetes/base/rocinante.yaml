# The cluster configuration. See docs/operations.md and packaging/rocinante.example.yaml for all options.
#
# `controllers` lists the bootstrap members. Do not change it when you scale: additional pods join automatically. A
# node's ID is derived from its address and port, so both are permanent.
artifact:
  cluster:
    name: rocinante
    controllers:
      - {name: rocinante-0, address: rocinante-0.rocinante.rocinante.svc, port: 35001, rest: 8001}
      - {name: rocinante-1, address: rocinante-1.rocinante.rocinante.svc, port: 35001, rest: 8001}
      - {name: rocinante-2, address: rocinante-2.rocinante.rocinante.svc, port: 35001, rest: 8001}
    flows:
      # 1 GiB. The pod's memory limit (statefulset.yaml) must be four times this value.
      maxBytes: 1073741824
    rest:
      allowedHosts: [rocinante-clients, rocinante-clients.rocinante, rocinante-clients.rocinante.svc]
    auth:
      secretFile: /etc/rocinante/rocinante.secret
