"""Generates docs/reference from the sources. Each page has a module of the same name, with a function `render`.

The pages are committed, so they must not depend on the version, the host, the terminal or the Python release."""
