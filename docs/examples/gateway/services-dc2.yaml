# /etc/rocinante/services.yaml in dc2
services:
  mqtt:
    protocol: tcp
    listen: 192.0.2.1:1883
    failover: true
    backends: [10.2.0.21:1883, 10.2.0.22:1883]
