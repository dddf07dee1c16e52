---
# tests/e2e/hosts/users.py starts these backends.
services:
  checkout-frontend:
    cookie: route
    issued: true
    check: {path: /}
    backends: &php ["127.0.0.1:8001", "127.0.0.1:8002", "127.0.0.1:8003"]
  blog: {cookie: PHPSESSID, learned: true, backends: *php}
  api: {header: X-Tenant, backends: *php}
  tools:
    header: Mcp-Session-Id
    learned: true
    backends: &realtime ["127.0.0.1:8011", "127.0.0.1:8012"]
  chat: {cookie: route, issued: true, backends: *realtime}
