artifact:
  cluster:
    name: shop
    datacenter: dc1
    controllers:
      - {address: 10.1.1.11, port: 35001, rest: 8001}
      - {address: 10.1.1.12, port: 35001, rest: 8001}
      - {address: 10.1.1.13, port: 35001, rest: 8001}
    datacenters:
      - name: dc2
        controllers: [{address: 10.1.2.11, port: 35001}, {address: 10.1.2.12, port: 35001}, {address: 10.1.2.13, port: 35001}]
