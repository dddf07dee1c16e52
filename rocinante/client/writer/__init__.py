"""The writer of `client.flows.writer()`: collects records and sends them in batches, a few at a time.

`writer.py` is the application's interface; `pending.py` has the waiting records and the results, `sender.py` the
batches in flight.
"""

__all__: list[str] = []
