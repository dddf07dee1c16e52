services:
  api:
    header: X-Tenant
    backends: [10.0.0.5:8000, 10.0.0.6:8000]
