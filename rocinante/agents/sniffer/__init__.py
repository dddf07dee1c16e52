"""`rocinante agent sniff`: packets of an interface or a file (`capture.py`, `pcap_file.py`) are converted into flows
(`packet.py`, `tracker.py`), which are written to the cluster (`sniffer.py`).
"""

__all__: list[str] = []
