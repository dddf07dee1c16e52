"""The commands that import changes from other datacenters. `tables/links.py` has the state of the links."""

__all__: list[str] = []
