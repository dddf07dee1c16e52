"""Tests on other distributions, Python versions and library versions. Each suite has its own Makefile target."""
