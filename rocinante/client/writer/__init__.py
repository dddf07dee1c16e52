"""Batching flow writer (`client.flows.writer()`): buffers records and sends them in batches, with a few batches in
flight.

`writer.py` is the public API, `pending.py` holds the buffered records and result types, and `sender.py` sends the
batches."""

__all__: list[str] = []
