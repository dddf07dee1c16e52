services:
  mqtt:
    protocol: tcp
    listen: 192.0.2.1:1883
    backends: [10.0.0.5:1883, 10.0.0.6:1883]
  game:
    protocol: udp
    listen: 192.0.2.1:27015
    check: {send: ping}    # a datagram that the backends answer
    backends: [10.0.0.5:27015, 10.0.0.6:27015]
