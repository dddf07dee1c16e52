artifact:
  cluster:
    name: shop
    datacenter: dc1
    controllers:
      - {address: 10.1.1.11, port: 7400, rest: 7401}
      - {address: 10.1.1.12, port: 7400, rest: 7401}
      - {address: 10.1.1.13, port: 7400, rest: 7401}
    datacenters:
      - name: dc2
        controllers: [{address: 10.1.2.11, port: 7400}, {address: 10.1.2.12, port: 7400}, {address: 10.1.2.13, port: 7400}]
