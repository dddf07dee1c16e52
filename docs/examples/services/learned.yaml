services:
  blog:
    cookie: PHPSESSID
    learned: true
    backends: [10.0.0.5:8000, 10.0.0.6:8000]
  tools:
    header: Mcp-Session-Id
    learned: true
    backends: [10.0.0.5:8001, 10.0.0.6:8001]
