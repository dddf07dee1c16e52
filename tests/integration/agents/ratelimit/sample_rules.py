"""A sample rule file for the rate limit agent."""

SHOP_RULES = """
domain: shop
descriptors:
  - key: user
    rate_limit: {unit: minute, requests_per_unit: 100}
  - key: user
    value: ann
    rate_limit: {unit: HOUR, requests_per_unit: 7, name: anns}
  - key: route
    value: /api/*/pay
    share_threshold: true
    descriptors:
      - key: method
        value_to_metric: true
        rate_limit: {unit: second, requests_per_unit: 1}
  - key: route
    value: /api/*
    value_to_metric: true
    shadow_mode: true
    rate_limit: {unit: week, requests_per_unit: 2}
  - key: open
  - key: free
    rate_limit:
      unlimited: true
      replaces: [{name: anns}]
  - key: phone
    detailed_metric: true
    rate_limit: {unit: month, requests_per_unit: 3}
  - key: code
    value: 404
    rate_limit: {unit: year, requests_per_unit: 4}
"""
