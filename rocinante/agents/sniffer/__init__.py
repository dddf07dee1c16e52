"""The sniffer agent (`rocinante agent sniff`), which records captured network traffic as flows.

It reads packets from an interface or a file (`capture.py`, `pcap_file.py`), groups them into flows (`packet.py`,
`tracker.py`) and writes those to the cluster (`sniffer.py`)."""

__all__: list[str] = []
