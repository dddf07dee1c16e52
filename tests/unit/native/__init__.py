"""Tests that the C extension and the numpy fallback produce the same bytes, rows and errors for the same input."""
