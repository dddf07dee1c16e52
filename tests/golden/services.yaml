services:
  web:
    cookie: route
    issued: true
    backends: [10.0.0.5:8000, {address: 10.0.0.6:8000, weight: 2}, {address: "[2001:db8::7]:8000", draining: true}]
  My-Shop:
    cookie: ro$ute
    issued: true
    protocol: h2
    tls: {serverName: shop.example.com}
    backends: [10.0.0.5:8443, shop.example.com:8443]
  rpc:
    cookie: rpc-route
    issued: true
    protocol: grpc
    backends: [10.0.0.5:50051]
  blog:
    cookie: PHPSESSID
    learned: true
    backends: [10.0.0.5:8001]
  tools:
    header: Mcp-Session-Id
    learned: true
    protocol: https
    tls: {serverName: tools.example.com}
    backends: [10.0.0.5:8002]
  api:
    header: X-Tenant
    backends: [10.0.0.5:8003, 10.0.0.6:8003]
  mqtt:
    protocol: tcp
    listen: 192.0.2.10:1883
    extraPorts: [8883]
    backends: [10.0.0.5:1883, 10.0.0.6:1883]
  turn:
    protocol: udp
    listen: 192.0.2.10:3478
    check: false
    backends: [10.0.0.5:3478, 10.0.0.6:3478]
