"""One site for each proxy, with a rule from every stage at which that proxy can refuse a request or change a header."""

from typing import Final

from tests.differential.proxies.client import ClientRequest

SHORT_HOST: Final = "short.test"
"""The same site with a short timeout for the response."""
FILES_HOST: Final = "files.test"
"""The same site, whose proxy serves /logo.txt itself. In Caddy, that follows the service's `reverse_proxy`."""
REWRITE: Final = "/public/report?tenant=secret", "/report?tenant=public"
"""A target, and what each site makes of it."""

NGINX_HTTP: Final = """
limit_req_zone $server_port zone=once:32k rate=1r/m;
deny 127.0.0.0/16;
auth_basic inherited; auth_basic_user_file <root>/passwords;
client_max_body_size 1k;
"""
"""The site overrides these, or passes them, so they would refuse its requests in an internal server."""
NGINX_SERVER: Final = """
auth_basic off; client_max_body_size 1m; root <root>;
add_header X-Frame-Options DENY always; proxy_hide_header X-Powered-By;
if ($uri = /server-rewrite) { return 403; }
"""
NGINX_LOCATIONS: Final = """
location /find-config/internal { internal; <pass> }
location /find-config/size { client_max_body_size 1; <pass> }
location /rewrite/return { return 410; <pass> }
location /rewrite/redirect { rewrite ^ /login redirect; <pass> }
location /rewrite/referer { valid_referers server_names; if ($invalid_referer) { return 403; } <pass> }
location /rewrite/link { secure_link $arg_md5; secure_link_md5 secret; if ($secure_link = "") { return 403; } <pass> }
location /preaccess { limit_req zone=once; <pass> }
location /access/deny { deny all; <pass> }
location /access/basic { auth_basic staff; <pass> }
location /access/request { auth_request /refuse; <pass> }
location /access/any { satisfy any; deny all; auth_basic staff; <pass> }
location /access/method { limit_except POST { deny all; } <pass> }
location /precontent { try_files /missing =404; <pass> }
location = /refuse { return 401; }
location /public/ { rewrite ^ /report?tenant=public? break; <pass> }
location /other/ { proxy_pass http://<refuser>; }
location = /logo.txt {}
"""
"""In the order of nginx's phases."""

CADDY: Final = """
header {
    X-Frame-Options DENY
    defer
}
request_body /request-body {
    max_size 1
}
redir /redir /login
rewrite /rewrite /respond
rewrite /public/report /report?tenant=public
uri /uri/* strip_prefix /uri
basicauth /basicauth {
    staff $2a$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW
}
forward_auth /forward-auth <refuser> {
    uri /
}
handle /handle {
    respond 409
}
route /route {
    respond 410
}
abort /abort
error /error 404
@outside {
    path /respond
    not remote_ip 192.0.2.1
}
respond @outside 403
metrics /metrics
reverse_proxy /other/* <refuser>
@named path /named /named/*
reverse_proxy @named <refuser>
file_server /later
"""
"""In Caddy's directive order. The last one follows `reverse_proxy`, so it never applies."""
CADDY_RETRIES: Final = "lb_try_duration 1m\nlb_try_interval 10ms\nfail_duration 200ms"
CADDY_PROXY: Final = "header_up -X-Internal\nheader_down -X-Powered-By"

_TYPES: Final = "type.googleapis.com/envoy.extensions.filters.http"
_ANYONE: Final = "principals: [{any: true}]"
ENVOY_FILTERS: Final = (
    f'{{name: rbac, typed_config: {{"@type": {_TYPES}.rbac.v3.RBAC, rules: {{action: DENY, policies: '
    f"{{admin: {{permissions: [{{url_path: {{path: {{prefix: /filter}}}}}}], {_ANYONE}}}}}}}}}}}",
    f'{{name: per_route, typed_config: {{"@type": {_TYPES}.rbac.v3.RBAC}}}}',
    f'{{name: rewrite, typed_config: {{"@type": {_TYPES}.lua.v3.Lua, inline_code: "function envoy_on_request(handle) '
    "local headers = handle:headers() if headers:get(':path'):find('^/public/') then "
    "headers:replace(':path', '/report?tenant=public') end end function envoy_on_response() end\"}}",
)
ENVOY_HOST: Final = (
    "response_headers_to_add: [{header: {key: X-Frame-Options, value: DENY}}]",
    "response_headers_to_remove: [X-Powered-By]",
    "request_headers_to_remove: [X-Internal]",
    f'typed_per_filter_config: {{per_route: {{"@type": {_TYPES}.rbac.v3.RBACPerRoute, rbac: {{rules: {{action: DENY, '
    f"policies: {{admin: {{permissions: [{{url_path: {{path: {{prefix: /per-route}}}}}}], {_ANYONE}}}}}}}}}}}}}",
)
ENVOY_ROUTES: Final = (
    "{match: {prefix: /direct}, direct_response: {status: 410}}",
    "{match: {prefix: /redirect}, redirect: {path_redirect: /login, response_code: FOUND}}",
    "{match: {path: /logo.txt}, direct_response: {status: 200}}",
    "{match: {prefix: /other/}, route: {cluster: other}}",
)

HAPROXY: Final = r"""
http-request set-path %[path,regsub(^[/.]+,/)]
http-request deny if { path_beg /deny }
http-request auth if { path /auth }
http-request redirect location /login if { path /redirect }
http-request return status 200 if { path /logo.txt }
http-request set-uri /report?tenant=public if { path_beg /public/ }
http-request del-header X-Internal
http-response del-header X-Powered-By
http-after-response set-header X-Frame-Options DENY
use_backend other if { path_beg /other/ }
"""
HAPROXY_DEFAULTS: Final = f"""
defaults backends
mode http
timeout connect 1m
timeout server 1m
option redispatch 1
http-request set-timeout server <timeout> if {{ req.hdr(host) {SHORT_HOST} }}
"""


def _list_requests(statuses: dict[str, int]) -> list[tuple[ClientRequest, int]]:
    return [
        (ClientRequest(path, "POST", body=b"large") if status == 413 else ClientRequest(path), status)
        for path, status in statuses.items()
    ]


ABORTED: Final = 0
REFUSALS: Final = {
    "nginx": _list_requests(
        {
            "/server-rewrite": 403,
            "/find-config/internal": 404,
            "/find-config/size": 413,
            "/rewrite/return": 410,
            "/rewrite/redirect": 302,
            "/rewrite/referer": 403,
            "/rewrite/link": 403,
            "/preaccess": 503,
            "/access/deny": 403,
            "//access/deny": 403,
            "/./access/deny": 403,
            "/access/basic": 401,
            "/access/request": 401,
            "/access/any": 401,
            "/access/method": 403,
            "/precontent": 404,
        }
    ),
    "caddy": _list_requests(
        {
            "/request-body": 413,
            "/redir": 302,
            "/rewrite": 403,
            "/uri/respond": 403,
            "/basicauth": 401,
            "/forward-auth": 401,
            "/handle": 409,
            "/route": 410,
            "/abort": ABORTED,
            "/error": 404,
            "/respond": 403,
            "//respond": 403,
            "/./respond": 403,
            "/metrics": 200,
            "/other/a": 401,
            "/named": 401,
        }
    ),
    "haproxy": _list_requests(
        {"/deny": 403, "//deny": 403, "/./deny": 403, "/auth": 401, "/redirect": 302, "/other/a": 401}
    ),
    "envoy": _list_requests(
        {"/filter": 403, "/per-route": 403, "/direct": 410, "//direct": 410, "/./direct": 410, "/redirect": 302}
    ),
}
"""The requests that no backend may receive, each with its status."""
