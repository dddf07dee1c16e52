services:
  web:
    cookie: route    # a name that the application does not use
    issued: true
    ttl: 30m         # at least the application's idle timeout
    check: {path: /}
    backends:
      - 10.0.0.5:8000
      - 10.0.0.6:8000
      - 10.0.0.7:8000
