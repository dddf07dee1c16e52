services:
  broker:
    protocol: tcp
    listen: 192.0.2.1:1883
    ttl: 10m
    backends: [10.1.0.21:1883, 10.1.0.22:1883]
