services:
  shop:
    cookie: route
    issued: true
    protocol: https
    tls: {ca: /etc/ssl/internal-ca.pem, serverName: shop.internal}
    backends: [10.0.0.5:8443, 10.0.0.6:8443]
  orders:
    header: X-Tenant    # gRPC sends its metadata as headers
    protocol: grpc
    backends: [10.0.0.5:50051, 10.0.0.6:50051]
