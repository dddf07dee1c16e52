---
services:
  web:
    cookie: sid
    backends: ["127.0.0.1:8081"]
