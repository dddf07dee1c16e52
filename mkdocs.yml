# `make docs` builds the manual into site/. The site needs no network and no web server.
# The navigation comes from docs/README.md (tests/tools/docs_site/hooks.py).
site_name: Rocinante
strict: true
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
hooks:
  - tests/tools/docs_site/hooks.py
theme:
  name: material
  font: false
  features: [content.code.copy, navigation.sections, navigation.top, search.highlight, toc.follow]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}
plugins:
  - search:
      # Splits paths and dotted names. Without the underscore, the name of a metric matches only that metric.
      separator: '[\s\-.,:;/=()\[\]{}"]+'
  - offline
markdown_extensions:
  - toc: {permalink: true, toc_depth: 3}
