artifact:
  cluster:
    name: shop
    controllers:                 # the nodes
      - {name: node1, address: 10.1.0.11, port: 35001, rest: 8001}
      - {name: node2, address: 10.1.0.12, port: 35001, rest: 8001}
      - {name: node3, address: 10.1.0.13, port: 35001, rest: 8001}
