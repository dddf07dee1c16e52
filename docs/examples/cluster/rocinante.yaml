artifact:
  cluster:
    name: shop
    datacenter: dc1              # cannot change once the nodes have data
    controllers:                 # the nodes
      - {name: node1, address: 10.1.0.11, port: 7400, rest: 7401}
      - {name: node2, address: 10.1.0.12, port: 7400, rest: 7401}
      - {name: node3, address: 10.1.0.13, port: 7400, rest: 7401}
