services:
  web:
    cookie: route
    issued: true
    # A pod waits for up to twice this time after its last user, so its grace period (application.yaml) must be longer.
    ttl: 30m
    check: {path: /}
    # A pod leaves DNS when it starts to terminate. It keeps its sessions, and gets no new ones.
    removal: drain
    # An nginx pod that was killed never returns, so the application's pods wait for it only this long.
    forgetAfter: 5m
    # The headless service, which has one address for each ready pod.
    backends: [web.rocinante.svc:8000]
