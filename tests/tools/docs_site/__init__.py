"""Adapts MkDocs to a manual that is written for GitHub. Requires the packages of requirements-docs.lock."""
