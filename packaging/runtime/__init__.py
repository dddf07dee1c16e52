"""Builds /opt/rocinante, the program and its interpreter, for the Debian package and the container image."""
