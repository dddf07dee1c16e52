---
services:
  web:
    backends: ["127.0.0.1:8081"]
