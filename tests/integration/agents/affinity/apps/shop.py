"""Serves the logins of `index.php` on the port in the first argument, and a WebSocket and an event stream for those who
are logged in. The logins exist only in the memory of this process."""

import asyncio
import secrets
import sys
from contextlib import suppress

from aiohttp import web

COOKIE = "PHPSESSID"
EVENT_INTERVAL_S = 0.5
names: dict[str, str | None] = {}
routes = web.RouteTableDef()


def get_name(request: web.Request) -> str:
    if name := names.get(request.cookies.get(COOKIE, "")):
        return name
    raise web.HTTPForbidden(text="")


@routes.get("/")
async def check_health(_request):
    return web.Response(text="up")


@routes.get("/login")
async def show_form(_request):
    names[session := secrets.token_hex(16)] = None
    return web.Response(text=session, headers={"Set-Cookie": f"{COOKIE}={session}"})


@routes.post("/login")
async def log_in(request):
    form = await request.post()
    if form["csrf"] != request.cookies.get(COOKIE) or form["csrf"] not in names:
        raise web.HTTPForbidden(text="")
    names[form["csrf"]] = form["name"]
    return web.Response(status=303, headers={"Location": "/account", "X-Served-By": f"127.0.0.1:{sys.argv[1]}"})


@routes.get("/account")
async def show_account(request):
    return web.Response(text=get_name(request))


@routes.get("/websocket")
async def echo(request):
    get_name(request)
    await (socket := web.WebSocketResponse()).prepare(request)
    async for message in socket:
        await socket.send_str(message.data)
    return socket


@routes.get("/events")
async def send_events(request):
    name = get_name(request)
    response = web.StreamResponse(headers={"Content-Type": "text/event-stream", "X-Accel-Buffering": "no"})
    await response.prepare(request)
    with suppress(ConnectionError):
        while True:
            await response.write(f"data: {name}\n\n".encode())
            await asyncio.sleep(EVENT_INTERVAL_S)
    return response


if __name__ == "__main__":
    app = web.Application()
    app.add_routes(routes)
    web.run_app(app, host="127.0.0.1", port=int(sys.argv[1]), print=None, access_log=None)
