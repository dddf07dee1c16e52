services:
  web:
    cookie: route
    issued: true
    moveAfter: 60s
    removal: drain
    backends: [10.0.0.5:8000, 10.0.0.6:8000]
