"""Data formats shared by servers, clients and tools: protobuf and JSON representations of flows, stick tables, keys,
alerts, links and agents, as well as metric histograms, snapshot files and text file decoding."""

__all__: list[str] = []
