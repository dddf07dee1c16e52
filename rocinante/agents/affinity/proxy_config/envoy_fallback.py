"""Generates the part of Envoy's script that routes an issued cookie without the agent."""

from __future__ import annotations

import json
from typing import Final

from rocinante.agents.affinity.browsers import list_marker_attributes
from rocinante.agents.affinity.cookies import encode_service_part
from rocinante.agents.affinity.issued_cookies import list_cookie_names
from rocinante.agents.affinity.proxy_config.cookie_routes import list_cookie_routes
from rocinante.agents.affinity.proxy_config.options import ConfigTemplate, ProxyOptions
from rocinante.backends.settings import ServiceConfig

_FUNCTIONS: Final = ConfigTemplate("""\
local listed, markers = {%listed}, {%markers}

local function find_tag(headers)
  local cookies = " " .. (headers:get("cookie") or "")
  for _, name in ipairs({%names}) do
    local value = cookies:match("[;, ]" .. name:gsub("%%p", "%%%%%%0") .. "=(Rc1[ab]%service_part[-%%w_]+)")
    if value and #value == 60 then return name, value:sub(29, 48) end
  end
  return %spare, "none"
end

-- The agent has left a file with KEY@ADDRESS@MARKER for each key.
local function read_route(key)
  local file = io.open("%routes/" .. key)
  if not file then return nil end
  local text = file:read("*a")
  file:close()
  return text:match("@(.+)@(.+)")
end

-- Without a backend, the request takes the fallback route.
local function fall_back(handle)
  local headers = handle:headers()
  local name, tag = find_tag(headers)
  local backend, marker = read_route(is_retry and "not-" .. headers:get("x-affinity-backend") or tag)
  if not (backend or is_retry) then
    backend, marker = read_route(string.format("new-%%x", math.random(0, 15)))
    backend = backend or listed[tag]
  end
  if backend then headers:replace("x-affinity-backend", backend) else headers:remove("x-affinity-backend") end
  headers:replace("x-affinity-fallback", "1")
  local attributes = headers:get("x-forwarded-proto") == "https" and "%tls_attributes" or "%attributes"
  handle:streamInfo():dynamicMetadata():set("affinity", "request",
    {name = name, tag = tag, marker = marker, attributes = attributes})
end

local function mark(headers, request)
  local marker = request.marker or markers[headers:get("x-affinity-guess") or ""]
  headers:remove("x-affinity-guess")
  if marker and marker:sub(29, 48) ~= request.tag then
    set_cookie(headers, request.name .. "=" .. marker .. "; " .. request.attributes)
  end
end

""")

SKIP_AGENT: Final = '  if is_retry and headers:get("x-affinity-fallback") then return fall_back(handle) end\n'
WITHOUT_AGENT: Final = """\
elseif not (decision[":status"] == "503" and decision["date"]) then
    fall_back(handle)
  else"""
MARK: Final = "  if request.tag then return mark(headers, request) end\n"

ROUTE: Final = """\
              - &fallback
                match: {prefix: /, headers: [{name: x-affinity-backend, present_match: false}]}
                response_headers_to_add: [{header: {key: x-affinity-guess, value: "%UPSTREAM_REMOTE_ADDRESS%"}}]
                route:
                  cluster: fallback
                  timeout: 0s
                  hash_policy: [{connection_properties: {source_ip: true}}]
                  retry_policy:
                    retry_on: connect-failure
                    num_retries: 3
                    host_selection_retry_max_attempts: 32
                    retry_host_predicate:
                    - name: previous_hosts
                      typed_config:
                        "@type": type.googleapis.com/envoy.extensions.retry.host.previous_hosts.v3.\
PreviousHostsPredicate
"""


def render_functions(service: ServiceConfig, options: ProxyOptions) -> str:
    routes = list_cookie_routes(service)
    names = list(map(json.dumps, list_cookie_names(service)))
    attributes, tls_attributes = list_marker_attributes(service)
    return _FUNCTIONS.substitute(
        listed="".join(f'\n  ["{route.tag}"] = "{route.backend}",' for route in routes),
        markers="".join(f'\n  ["{route.backend}"] = "{route.marker}",' for route in routes),
        names=", ".join(names),
        spare=names[-1],
        service_part=encode_service_part(service.name).decode().replace("-", "%-"),
        routes=options.format_routes_path(service),
        attributes=attributes,
        tls_attributes=tls_attributes,
    )
