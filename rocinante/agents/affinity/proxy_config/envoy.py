"""Generates a complete Envoy configuration for one service.

Envoy runs no filter between two attempts of a request. The second attempt therefore goes to an internal listener, which
runs the same script with `/retry`.

Each worker keeps its leases (leases.py) in a Lua table, by the session's key. The agent grants one only if it finds
the same key as the script. A lease begins before the call to the agent, so it ends before the agent expects it to."""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path
from textwrap import indent
from typing import Final

from rocinante.agents.affinity.constants import POOLED_CONNECTION_S
from rocinante.agents.affinity.logouts import ends_by_delete
from rocinante.agents.affinity.proxy_config import envoy_fallback
from rocinante.agents.affinity.proxy_config.options import (
    FINGERPRINT_HEADER,
    SHARED_CACHE_HEADERS,
    ConfigTemplate,
    ProxyOptions,
    compute_fingerprint,
    get_request_header,
    get_response_header,
    list_fallback_backends,
)
from rocinante.agents.services.leases import LEASE_HEADER, LEASE_KEY_HEADER
from rocinante.backends.settings import ServiceConfig
from rocinante.limits import MIB

TYPES: Final = "type.googleapis.com/envoy.extensions"

_SCRIPT: Final = ConfigTemplate("""\
local leases, leased_bytes = {}, 0
local is_retry    -- the same for all requests of a listener

local function call_agent(handle, operation, headers, query, wait_ms)
  headers[":method"], headers[":authority"] = "GET", "agent"
  headers[":path"] = "/" .. operation .. "/%name" .. (query or "")
  headers["%fingerprint_header"] = "%fingerprint"
  headers["x-envoy-retry-on"], headers["x-envoy-max-retries"] = "reset", "3"
  return handle:httpCall("agent", headers, nil, wait_ms or %{wait_s}000)
end

local function describe_request(headers)
  local result = {["x-forwarded-host"] = headers:get(":authority")}
  for _, name in ipairs({%request_headers}) do result[name] = headers:get(name) end
  return result
end

local function set_cookie(headers, cookie)
  local directives = "private"
  for directive in (headers:get("cache-control") or ""):gsub('[Pp]rivate="[^"]*"', ""):gmatch("[^,%%s][^,]*") do
    local name = directive:lower():match("^[^=%%s]*")
    if name ~= "public" and name ~= "private" and name ~= "s-maxage" then
      directives = directives .. ", " .. directive
    end
  end
  headers:replace("cache-control", directives)
  for _, name in ipairs({%cache_headers}) do headers:remove(name) end
  headers:add("set-cookie", cookie)
end

local function find_key(headers)
%find_key
end

local function store_lease(key, lease)
  leased_bytes = leased_bytes + #key + 200
  if leased_bytes > %leased_bytes_max then leases, leased_bytes = {}, 0 end
  leases[key] = lease
end

local function forward(handle, backend, cookie)
  local headers = handle:headers()
  headers:replace("x-affinity-backend", backend)
%remember
end

%{fallback_functions}function envoy_on_request(handle)
  local headers = handle:headers()
  local key, now_ms = find_key(headers), handle:timestamp()
  -- Envoy cannot retry a body that exceeds its buffer, so the agent tests the connection beforehand.
  local is_repeatable = (tonumber(headers:get("content-length") or "") or %unknown_size) <= 1000000
  local lease = is_repeatable and leases[key]
  if lease and lease.start_ms <= now_ms and now_ms < lease.end_ms then return forward(handle, lease.backend) end
  is_retry = handle:metadata():get("is_retry")
%skip_agent  local request = describe_request(headers)
%lease_request  local operation = (is_retry or not is_repeatable) and "retry" or "route"
  local decision = call_agent(handle, operation, request%first_call)
  local backend, lease_ms = decision["x-affinity-backend"], tonumber(decision["%lease_header"] or "")
  if backend then
    if lease_ms then store_lease(key, {backend = backend, start_ms = now_ms, end_ms = now_ms + lease_ms}) end
    forward(handle, backend, decision["x-affinity-cookie"])
  %without_agent
    handle:respond({[":status"] = "503"}, "no backend from the affinity agent\\n")
  end
end

function envoy_on_response(handle)
  local headers = handle:headers()
  if is_retry then
    headers:replace("x-affinity-retried", "1")
  elseif headers:get("x-affinity-retried") then
    leases, leased_bytes = {}, 0    -- a backend has failed, so its sessions may have moved
    return headers:remove("x-affinity-retried")
  end
  local request = (handle:streamInfo():dynamicMetadata():get("affinity") or {}).request
  if not request then return end
%mark%learn  if request.cookie then set_cookie(headers, request.cookie) end
end
""")

_FIND_COOKIE: Final = ConfigTemplate("""\
  local cookies = "; " .. (headers:get("cookie") or "")
  local _, last = cookies:find(%prefix, 1, true)
  return last and cookies:match("[^;]*", last + 1)""")
_REMEMBER_COOKIE: Final = """\
  if cookie then handle:streamInfo():dynamicMetadata():set("affinity", "request", {cookie = cookie}) end"""
_REMEMBER_REQUEST: Final = ConfigTemplate("""\
  handle:streamInfo():dynamicMetadata():set("affinity", "request",
    {backend = backend, cookie = cookie, headers = describe_request(headers)%method})""")
_UNLESS_FALLBACK: Final = 'elseif is_retry or (decision[":status"] == "503" and decision["date"]) then'
"""Only the agent's own 503 has a date. It means that no other backend may get the request."""
_UNKNOWN_SIZE: Final = '(headers:get(":method") == "GET" and 0 or math.huge)'
_LEASED_BYTES_MAX: Final = 8 * MIB
"""Size of a worker's table of leases, at which it starts a new one."""

_LEARN: Final = ConfigTemplate("""\
  local issued = headers:get("%response_header")
  local query = request.method == "DELETE" and "?delete=" .. headers:get(":status")
  if issued or query then
    request.headers["x-affinity-backend"], request.headers["x-affinity-issued"] = request.backend, issued
    call_agent(handle, "observe", request.headers, query)
    headers = handle:headers()
  end
""")

_BROWSER_HEADERS: Final = ("x-forwarded-for", "user-agent", "origin", "sec-fetch-site", "sec-fetch-dest")
"""What the agent needs to decide on a cookie."""

_CONFIG: Final = ConfigTemplate("""\
# Generated by `rocinante agent affinity config envoy`.
bootstrap_extensions:
- name: internal_listener
  typed_config: {"@type": %types.bootstrap.internal_listener.v3.InternalListener}
static_resources:
  listeners:
  - name: site
    address: %listen
    filter_chains:
    - name: site
      # The site's transport_socket for TLS belongs here.
      filters:
      - name: http
        typed_config:
          "@type": %types.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: "%name"
          use_remote_address: true
          upgrade_configs: [{upgrade_type: websocket}]
          early_header_mutation_extensions:    # a client must choose neither its backend nor the retries
          - name: remove_routing_headers
            typed_config:
              "@type": %types.http.early_header_mutation.header_mutation.v3.HeaderMutation
              mutations: [{remove: x-affinity-backend}, {remove: x-affinity-fallback},
                          {remove: x-envoy-retry-on}, {remove: x-envoy-max-retries}]
          route_config:
            virtual_hosts:
            - name: site
              domains: ["*"]
              routes:
%fallback_route              - match: {prefix: /}
                route: {cluster: attempts, timeout: 0s, retry_policy: {retry_on: connect-failure, num_retries: 1}}
          http_filters:
          # The site's authentication filters belong here.
          - &affinity
            name: affinity
            typed_config:
              "@type": %types.filters.http.lua.v3.Lua
              clear_route_cache: %has_fallback    # only a fallback route depends on the script's decision
              default_source_code:
                inline_string: |
%script          - &router
            name: router
            typed_config: {"@type": %types.filters.http.router.v3.Router}
  - name: retry
    internal_listener: {}
    filter_chains:
    - filters:
      - name: http
        typed_config:
          "@type": %types.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: "%name.retry"
          http2_protocol_options: {allow_connect: true}
          upgrade_configs: [{upgrade_type: websocket}]
          stream_idle_timeout: 0s    # the site's timeouts apply
          route_config:
            virtual_hosts:
            - name: retry
              domains: ["*"]
              routes:
%retry_route              - match: {prefix: /}
                metadata: {filter_metadata: {affinity: {is_retry: true}}}
                route: {cluster: assigned, timeout: 0s}
          http_filters: [*affinity, *router]
  clusters:
  - name: attempts    # the first attempt uses the first cluster, and the retry the second
    lb_policy: CLUSTER_PROVIDED
    circuit_breakers: &limits    # many requests wait or are retried at once during a restart
      thresholds: [{max_connections: 65536, max_pending_requests: 65536, max_requests: 65536, max_retries: 65536}]
    cluster_type:
      name: envoy.clusters.composite
      typed_config:
        "@type": %types.clusters.composite.v3.ClusterConfig
        clusters: [{name: assigned}, {name: retry}]
  - name: assigned
    type: ORIGINAL_DST
    lb_policy: CLUSTER_PROVIDED
    circuit_breakers: *limits
    original_dst_lb_config: {use_http_header: true, http_header_name: x-affinity-backend}
%tls    typed_extension_protocol_options: &protocol
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": %types.upstreams.http.v3.HttpProtocolOptions
        explicit_http_config: {%http_options}
        common_http_protocol_options:
          idle_timeout: 1s    # before a backend would close the connection
          max_connection_duration: %{pooled_s}s    # ends only its reuse, so that the agent can match it to a session
  - name: retry
    circuit_breakers: *limits
    typed_extension_protocol_options: *protocol
    load_assignment:
      cluster_name: retry
      endpoints: [{lb_endpoints: [{endpoint: {address: {envoy_internal_address: {server_listener_name: retry}}}}]}]
  - name: agent
    circuit_breakers: {thresholds: [{max_pending_requests: 65536, max_requests: 65536, max_retries: 65536}]}
    load_assignment:
      cluster_name: agent
      endpoints: [{lb_endpoints: [{endpoint: {address: %agent}}]}]
""")

_TLS: Final = ConfigTemplate("""\
    transport_socket: &tls
      name: tls
      typed_config:
        "@type": %types.transport_sockets.tls.v3.UpstreamTlsContext
        sni: %server_name
        common_tls_context:
          alpn_protocols: [%alpn]
          tls_params: {tls_maximum_protocol_version: TLSv1_3}
          validation_context:
            trusted_ca: {filename: %ca}
            match_typed_subject_alt_names: [{san_type: DNS, matcher: {exact: %server_name}}]
""")

_FALLBACK_ROUTE: Final = """\
              - match: {prefix: /, headers: [{name: x-affinity-backend, present_match: false}]}
                route: {cluster: fallback, timeout: 0s, hash_policy: [{connection_properties: {source_ip: true}}]}
"""

_FALLBACK_CLUSTER: Final = ConfigTemplate("""\
  - name: fallback
    type: STRICT_DNS
    lb_policy: RING_HASH
    circuit_breakers: *limits
%tls    typed_extension_protocol_options: *protocol
    load_assignment:
      cluster_name: fallback
      endpoints:
      - lb_endpoints:
""")


def render_config(
    service: ServiceConfig, options: ProxyOptions, listen: tuple[str, int], *, has_leases: bool = True
) -> str:
    """Returns a bootstrap configuration in YAML. Raises InvalidArgument."""
    protocol = service.protocol
    text = _CONFIG.substitute(
        types=TYPES,
        name=service.name,
        pooled_s=POOLED_CONNECTION_S,
        listen=format_address(listen),
        agent=format_address(options.agent),
        script=indent(_render_script(service, options, has_leases=has_leases), " " * 18),
        has_fallback=json.dumps(options.falls_back(service)),
        retry_route="              - *fallback\n" * options.routes_cookie(service),
        fallback_route=(envoy_fallback.ROUTE if service.is_issued else _FALLBACK_ROUTE)
        if options.falls_back(service)
        else "",
        http_options="http2_protocol_options: {allow_connect: true}"
        if protocol.uses_http2
        else "http_protocol_options: {}",
        tls=_render_tls(service) if protocol.uses_tls else "",
    )
    if options.falls_back(service):
        text += _FALLBACK_CLUSTER.substitute(tls="    transport_socket: *tls\n" if protocol.uses_tls else "")
        for backend in list_fallback_backends(service):
            address = format_address((backend.address.host, backend.address.port))
            text += f"        - {{endpoint: {{address: {address}}}, load_balancing_weight: {backend.weight}}}\n"
    return text


def _render_script(service: ServiceConfig, options: ProxyOptions, *, has_leases: bool) -> str:
    request_headers = (get_request_header(service), "x-forwarded-proto", *(_BROWSER_HEADERS if service.cookie else ()))
    find_key = f'  return headers:get("{get_request_header(service)}")'
    if service.cookie:
        find_key = _FIND_COOKIE.substitute(prefix=json.dumps(f"; {service.cookie.decode()}="))
    method = ', method = headers:get(":method")' if ends_by_delete(service) else ""
    routes_cookie = options.routes_cookie(service)
    without_agent, first_call = "else", ""
    if options.falls_back(service):
        without_agent = envoy_fallback.WITHOUT_AGENT if routes_cookie else _UNLESS_FALLBACK
        first_call = f', not is_retry and "{options.add_fallback_query(service)}"'
        first_call += f", not is_retry and {options.cookie_wait_ms}" * routes_cookie
    return _SCRIPT.substitute(
        fallback_functions=envoy_fallback.render_functions(service, options) if routes_cookie else "",
        skip_agent=envoy_fallback.SKIP_AGENT * routes_cookie,
        mark=envoy_fallback.MARK * routes_cookie,
        first_call=first_call,
        name=service.name,
        fingerprint=compute_fingerprint(service),
        fingerprint_header=FINGERPRINT_HEADER.lower(),
        request_headers=_format_strings(request_headers),
        cache_headers=_format_strings(SHARED_CACHE_HEADERS),
        wait_s=options.wait_s,
        without_agent=without_agent,
        remember=_REMEMBER_REQUEST.substitute(method=method) if service.is_learned else _REMEMBER_COOKIE,
        find_key=find_key,
        # No gRPC call states its size, and a test for each one would cost more than the call.
        unknown_size="0" if service.protocol.is_grpc else _UNKNOWN_SIZE,
        lease_request=f'  request["{LEASE_KEY_HEADER.lower()}"] = key\n' if has_leases else "",
        lease_header=LEASE_HEADER.lower(),
        leased_bytes_max=_LEASED_BYTES_MAX,
        learn=_LEARN.substitute(response_header=get_response_header(service)) if service.is_learned else "",
    )


def _render_tls(service: ServiceConfig) -> str:
    return _TLS.substitute(
        types=TYPES,
        server_name=json.dumps(service.tls.server_name),
        ca=json.dumps(str(service.tls.ca)),
        alpn="h2" if service.protocol.uses_http2 else "http/1.1",
    )


def _format_strings(names: Iterable[str]) -> str:
    return ", ".join(f'"{name.lower()}"' for name in names)


def format_address(address: tuple[str, int] | Path) -> str:
    if isinstance(address, Path):
        return f"{{pipe: {{path: {json.dumps(str(address))}}}}}"
    host, port = address
    return f"{{socket_address: {{address: {json.dumps(host)}, port_value: {port}}}}}"
