"""The state machine commands that import changes from other datacenters. The replicated link state is in
`tables/datacenter_links.py`."""

__all__: list[str] = []
