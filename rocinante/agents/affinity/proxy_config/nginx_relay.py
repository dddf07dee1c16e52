"""Generates the nginx server that learns session IDs from responses.

nginx cannot hold back a response while it calls another server, unless it buffers all of it. Learned sessions therefore
pass through a *relay*: a second server in the same nginx, which copies bytes in Lua and pauses after the response
head."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from rocinante.agents.affinity.config import ServiceConfig
from rocinante.agents.affinity.logouts import ends_by_delete
from rocinante.agents.affinity.proxy_config.options import (
    ConfigTemplate,
    ProxyOptions,
    format_local_address,
    get_request_header,
    get_response_header,
)

_RELAY: Final = ConfigTemplate(r"""
# Passes on each response of %name once the agent has learned its session. Requires libnginx-mod-http-lua.
server {
    listen %relay;
    access_log off;
    satisfy all; allow all; auth_basic off; auth_request off;    # the site has checked access
    client_max_body_size 0;
    large_client_header_buffers 4 64k;
    underscores_in_headers on;
%location}
""")

_LOCATION: Final = ConfigTemplate(r"""
    lua_socket_log_errors off;
    lua_socket_buffer_size 64k;
    lua_socket_read_timeout 24d;    # the site's timeouts apply
    lua_socket_send_timeout 24d;
    location / {
        content_by_lua_block {
            local function read_head(socket)
                return socket:receiveuntil("\r\n\r\n", {inclusive = true})(65536)
            end

            local function find_header(head, wanted)
                local values = {}
                for name, value in head:gmatch("\n([^:\r\n]+):[ \t]*([^\r\n]*)") do
                    if name:lower() == wanted then values[#values + 1] = value end
                end
                return values[1] and table.concat(values, wanted == "cookie" and ";" or ",")
            end

            local request = ngx.req.raw_header()

            local function call_agent(operation, headers, query)
                for _ = 1, 3 do    -- a restart of the agent closes its connections
                    local agent = ngx.socket.tcp()
                    agent:settimeout(%{wait_s}000)
                    if not agent:connect(%agent) then break end
                    agent:send({"HEAD /", operation, "/%name", query or "", " HTTP/1.1\r\n", headers,
                        "X-Forwarded-Proto: ", ngx.var.http_x_forwarded_proto or "http",
                        "\r\n%header: ", find_header(request, "%header") or "", "\r\n\r\n"})
                    local head, problem = read_head(agent)
                    if head and not find_header(head, "connection") then agent:setkeepalive() end
                    if head and head:sub(10, 12) == "200" then return head end
                    if head or problem == "timeout" then break end
                end
                ngx.log(ngx.ERR, "the affinity agent failed to serve /", operation, "/%name")
            end

            local backend = ngx.socket.tcp()
            local decision, address
            local function connect(operation)
                decision = call_agent(operation, "")
                address = decision and find_header(decision, "x-affinity-backend")
                return address and backend:connect(address:match("^(.*):"), tonumber(address:match("%%d+$")))
            end
            if not connect("route") then
                if not decision then
                    %without_agent
                end
                if not connect("retry") then return ngx.exit(502) end
            end

            local client = assert(ngx.req.socket(true))
            local function upload()
                local data = request
                while data do
                    backend:send(data)    -- a backend may respond without reading the rest
                    data = client:receiveany(65536)
                end
            end
            local function download()
                local data
                repeat data = read_head(backend) until not (data and data:find("^HTTP/1.. 10[^1]"))
                if not data then return end
                local issued = find_header(data, "%response_header")
                local query = %ends_by_delete and request:find("^DELETE ") and "?delete=" .. data:sub(10, 12)
                if issued or query then
                    local headers = {"X-Affinity-Backend: ", address, "\r\nX-Affinity-Issued: ", issued or "", "\r\n"}
                    call_agent("observe", headers, query)
                end
                local cookie = find_header(decision, "x-affinity-cookie")
                if cookie then data = {data:sub(1, -3), "Set-Cookie: ", cookie, "\r\n\r\n"} end
                while data and client:send(data) do data = backend:receiveany(65536) end
            end
            ngx.thread.wait(ngx.thread.spawn(upload), ngx.thread.spawn(download))
            return ngx.exit(ngx.HTTP_OK)
        }
    }
""")


def render_relay(service: ServiceConfig, options: ProxyOptions, listener: str, without_agent: str) -> str:
    """Returns the server block of a service's relay. Raises InvalidArgument."""
    location = _render_location(service, options, f'ngx.header["X-Accel-Redirect"] = "{without_agent}" return')
    return _RELAY.substitute(name=service.name, relay=listener, location=location)


def render_relay_location(service: ServiceConfig, options: ProxyOptions) -> str:
    """Returns the relay as a part of a router. Raises InvalidArgument."""
    return _render_location(service, options, 'return ngx.exec("@without_agent")')


def _render_location(service: ServiceConfig, options: ProxyOptions, without_agent: str) -> str:
    agent = format_local_address(options.agent, "unix:")
    host, _, port = agent.rpartition(":")
    return _LOCATION.substitute(
        name=service.name,
        agent=f'"{agent}"' if isinstance(options.agent, Path) else f'"{host}", {port}',
        wait_s=options.wait_s,
        header=get_request_header(service),
        response_header=get_response_header(service),
        ends_by_delete=str(ends_by_delete(service)).lower(),
        without_agent=without_agent,
    )
