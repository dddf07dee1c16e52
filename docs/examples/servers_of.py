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


def application(request: dict[str, Any], start: Callable[..., Any]) -> Iterable[bytes]:
    try:
        found = flows.list(address=request["PATH_INFO"].strip("/"))
        servers = {str(flow.backend) for flow in found if flow.backend}
        answer, status = {"servers": sorted(servers), "age_s": round(flows.age_s, 3)}, "200 OK"
    except InvalidArgument as error:
        answer, status = {"error": error.message}, "400 Bad Request"
    start(status, [("Content-Type", "application/json")])
    return [json.dumps(answer).encode()]


if __name__ == "__main__":
    make_server("127.0.0.1", int(sys.argv[1]), application).serve_forever()
