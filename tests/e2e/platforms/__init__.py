"""Tests on other distributions, Python versions and library versions. Each has its own target in the Makefile."""
