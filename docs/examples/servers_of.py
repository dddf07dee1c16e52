"""A WSGI application that returns the backends of a client address, for example for `GET /192.0.2.1`.

Run it directly, or with gunicorn, whose workers then share one mirror:

    python servers_of.py 8000
    gunicorn servers_of:application
"""

import json
import sys
from collections.abc import Callable, Iterable
from typing import Any
from wsgiref.simple_server import make_server

from rocinante.client import Client
from rocinante.errors import InvalidArgument

client = Client()
flows = client.flows.mirror(shared=True)


def application(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
    try:
        entries = flows.list(address=environ["PATH_INFO"].strip("/"))
        servers = {str(flow.backend) for flow in entries if flow.backend}
        body, status = {"servers": sorted(servers), "age_s": round(flows.age_s, 3)}, "200 OK"
    except InvalidArgument as error:
        body, status = {"error": error.message}, "400 Bad Request"
    start_response(status, [("Content-Type", "application/json")])
    return [json.dumps(body).encode()]


if __name__ == "__main__":
    make_server("127.0.0.1", int(sys.argv[1]), application).serve_forever()
