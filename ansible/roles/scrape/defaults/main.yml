---
scrape_directory: /etc/prometheus/rocinante
scrape_owner: prometheus
scrape_token: ""
