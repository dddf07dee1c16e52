"""A minimal gRPC implementation on HTTP/2, for clients and servers, with a sans-I/O core.

`ServerConnection` and `ClientConnection` use no socket, clock or task. The caller passes in received bytes and the
current time, and writes the returned bytes to the transport. A client drives a unary call like this:

    connection = ClientConnection(now_s, "10.0.0.1:35001")      # one per transport
    stream = connection.call("/etcdserverpb.KV/Put", (("authorization", "Bearer …"),), timeout_s=5)
    connection.send(stream, request, last=True)                 # serialized message; repeat for a streaming call
    transport.write(connection.data_to_send())                  # repeat until empty

    connection.receive(data, now_s)                             # on incoming data; see below for errors
    for event in connection.pop_events():
        match event:
            case ResponseStarted(stream, metadata): ...         # omitted if the call ends without a message
            case MessageReceived(stream, message, held_bytes, last):
                connection.release_window(stream, held_bytes)   # after processing: grants flow-control credit
            case CallEnded(stream, status, text, metadata, unprocessed): ...  # once per call, always last
            case ConnectionDraining(text): ...                  # no new calls; open calls continue
    transport.write(connection.data_to_send())
    handle(connection.pop_events())                             # sending can also end calls

- After sending or receiving, call `data_to_send` until it returns nothing or the transport is full (`pause_writing`).
  Never stop reading.
- `stream_unsent_bytes(stream)` returns the bytes blocked by flow control. A streaming sender waits while it is high.
- `StreamClosed` means that the call has ended (its `CallEnded` has the reason) or that the connection accepts no new
  calls. Nothing was sent.
- `CallEnded.unprocessed` means that the server did not process the call, so even a non-idempotent call can be retried.
- Call `check_keepalive(now_s)` about once a second. It pings an idle connection.
- If `receive` or `check_keepalive` raises `FatalConnectionError`, write the output of `data_to_send` and close the
  transport. Also close it if `is_finished` is true after `data_to_send`.
- After the transport has closed, call `handle_disconnect(reason)` and process the remaining events.
- A timeout is only sent to the server. The client must track the deadline itself and call `cancel(stream)`.

`messages` and `metadata` implement the wire formats. Only `http2` knows which HTTP/2 library is in use."""

__all__: list[str] = []
