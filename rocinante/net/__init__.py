"""gRPC over a lean HTTP/2, for both ends: bytes in, events and bytes out.

`ServerConnection` and `ClientConnection` have no socket, no clock and no task: the caller passes received bytes and
the time, and sends the bytes that it gets back. A unary call, as a client drives it:

    connection = ClientConnection(now_s, "10.0.0.1:35001")      # one for each transport
    stream = connection.call("/etcdserverpb.KV/Put", (("authorization", "Bearer …"),), timeout_s=5)
    connection.send(stream, request, last=True)                 # bytes of the message; more of them for a stream
    transport.write(connection.take())                          # until it gives nothing

    connection.receive(data, now_s)                             # whenever something came; Broken: see below
    for event in connection.events():
        match event:
            case AnswerBegan(stream, metadata): ...             # not where a call ends without a message
            case MessageCame(stream, message, held, last):
                connection.release(stream, held)                # once it is made use of: the sender gets new room
            case CallEnded(stream, status, text, metadata, unseen): ...  # once for each call, the last of it
            case Leaving(text): ...                             # no more calls here; those that are open go on
    transport.write(connection.take())
    handle(connection.events())                                 # sending may end calls, too

- After anything was sent or received: `take` until it gives nothing, as long as the transport is not full
  (`pause_writing`), and always go on reading.
- `unsent(stream)`: bytes that wait until the other end has room. The sender of a stream waits while they are many.
- `StreamGone`: the call, or the connection for new calls, has ended; its `CallEnded` says why. Nothing was sent.
- `CallEnded.unseen`: the server did not look at the call, it may be sent again whatever it does.
- `look(now_s)` about once a second: it asks a silent connection for a sign of life.
- `Broken`, of `receive` and `look`: write what `take` gives, and close. The same when `is_over` is true after `take`.
- When the transport has closed: `lose(why)`, then the last `events`.
- A time limit is told to the server; the client watches its own clock, and does `cancel(stream)`.

`messages` and `metadata` are the formats, `http2` is the only module that knows the library behind it.
"""

__all__: list[str] = []
