# /etc/rocinante/services.yaml
services:
  mqtt:
    protocol: tcp
    listen: 192.0.2.1:1883
    backends: [198.51.100.21:1883, 198.51.100.22:1883]
  turn:
    protocol: udp
    listen: 192.0.2.1:3478
    check:  # a STUN binding request; the response repeats its transaction ID
      send: {hex: "0001 0000 2112a442 000000000000000000000001"}
      expect: {hex: "2112a442 000000000000000000000001"}
    backends: [198.51.100.21:3478, 198.51.100.22:3478]
