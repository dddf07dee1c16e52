"""The compiled module beside numpy: the same input gives the same bytes, rows and refusals."""
