local leases, leased_bytes = {}, 0    -- of this worker, by service and key (agents/services/leases.py)

local function call_agent(handle, service, operation, headers, query, wait_ms)
  headers[":method"], headers[":authority"] = "GET", "agent"
  headers[":path"] = "/" .. operation .. "/" .. service.name .. (query or "")
  headers["x-affinity-config"] = service.fingerprint
  if not wait_ms then    -- a request that can use the fallback needs no retry
    headers["x-envoy-retry-on"], headers["x-envoy-max-retries"] = "reset", "3"
  end
  return handle:httpCall("rocinante:agent", headers, nil, wait_ms or WAIT_MS)
end

local function describe_request(service, headers)
  local result = {["x-forwarded-host"] = headers:get(":authority"), cookie = service.cookie and read_cookies(headers) or nil}
  for _, name in ipairs(service.request_headers) do result[name] = headers:get(name) end
  return result
end

local function find_key(service, headers)
  if not service.cookie then return headers:get(service.request_headers[1]) end
  local cookies = "; " .. (read_cookies(headers) or "")
  local _, last = cookies:find(service.cookie, 1, true)
  return last and cookies:match("[^;]*", last + 1)
end

-- The backend is metadata, which no client can set. `may_retry` allows an attempt through the internal listener.
local function forward(handle, backend, may_retry, response)
  local metadata = handle:streamInfo():dynamicMetadata()
  metadata:set("rocinante", "backend", backend)
  if response then metadata:set("rocinante", "response", response) end
  if may_retry then handle:headers():replace("x-envoy-retry-on", "connect-failure") end
end

-- Returns a function that gives the backend and the marker for a key of the route directory (route_directory.py).
local function open_routes(service)
  local function read_file(key)
    local file = io.open(service.directory .. "/" .. key)
    if not file then return nil end
    local text = file:read("*a")
    file:close()
    return text:match("@(.+)@(.+)")
  end
  local is_current = next(service.markers) == nil    -- a directory that knows no backend of this file is outdated
  for _, marker in pairs(service.markers) do is_current = is_current or read_file(get_tag(marker)) ~= nil end
  return function(key)
    local backend, marker
    if is_current then backend, marker = read_file(key) end
    return backend or service.routes[key], marker or service.markers[service.routes[key]]
  end
end

-- Returns the backends in the order of the attempts, which begins with `key`, and their markers.
local function list_attempts(read, key)
  local backends, markers = {}, {}
  local backend, marker = read(key)
  while backend and not markers[backend] do
    backends[#backends + 1], markers[backend] = backend, marker
    backend, marker = read("not-" .. backend)
  end
  return backends, markers
end

-- The header x-affinity-fallback has the number of attempts so far, and the choice for a new user.
local function fall_back(handle, service, key, state)
  local headers, read = handle:headers(), open_routes(service)
  local failures, digit = (state or "0 " .. string.format("%x", math.random(0, 15))):match("(%d+) (%x)")
  local attempt, tag, format = failures + 1
  if service.is_issued then tag, format = find_tag(service, headers) end
  local is_known = tag and read(tag)
  digit = tag and (tag .. "0"):match("[0-9a-f]") or digit
  local backends, markers = list_attempts(read, is_known and tag or "new-" .. digit)
  if key and not service.is_issued then sort_by_hash(service, key, backends) end
  local backend = backends[attempt]
  if not backend then return handle:respond({[":status"] = "503"}, "no backend without the affinity agent\n") end
  headers:replace("x-affinity-fallback", attempt .. " " .. digit)
  -- An unknown cookie may be valid at another host, so nothing replaces it.
  local has_moved = format and (is_known or not tag) and get_tag(markers[backend]) ~= tag
  local response = has_moved and {cookie = format_marker(format, markers[backend])}
  forward(handle, backend, attempt < #backends and attempt <= FALLBACK_RETRIES, response)
end

local function forward_decision(handle, service, backend, cookie, is_retry)
  local response = cookie and {cookie = cookie}
  if service.issuing_header then
    local headers = handle:headers()
    response = {cookie = cookie, headers = describe_request(service, headers), method = headers:get(":method")}
  end
  forward(handle, backend, not is_retry, response)
end

function envoy_on_request(handle)
  local route = handle:metadata()
  local service = SERVICES[route:get("service")]
  if not service then return end
  local headers, is_retry = handle:headers(), route:get("is_retry")
  local key, now_ms, state = find_key(service, headers), handle:timestamp(), headers:get("x-affinity-fallback")
  if state and is_retry then return fall_back(handle, service, key, state) end
  if state then headers:remove("x-affinity-fallback") end
  -- Envoy cannot retry a body that exceeds its buffer, so the agent tests the connection beforehand.
  -- No gRPC call states its size, and a test for each one would cost more than the call.
  local size = tonumber(headers:get("content-length") or "") or (service.is_grpc or headers:get(":method") == "GET") and 0
  local is_repeatable = size and size <= 1000000
  local lease = is_repeatable and key and leases[service.name .. " " .. key]
  if lease and lease.start_ms <= now_ms and now_ms < lease.end_ms then
    return forward_decision(handle, service, lease.backend)
  end
  local request = describe_request(service, headers)
  request["x-affinity-lease-key"] = HAS_LEASES and key or nil
  local operation = (is_retry or not is_repeatable) and "retry" or "route"
  local query = not is_retry and service.routes and "?fallback="
  local decision = call_agent(handle, service, operation, request, query, not is_retry and service.is_issued and COOKIE_WAIT_MS)
  local backend, lease_ms = decision["x-affinity-backend"], tonumber(decision["x-affinity-lease"] or "")
  if lease_ms then    -- it began before the call, so it ends before the agent expects it to
    leased_bytes = leased_bytes + #key + 200
    if leased_bytes > LEASED_BYTES_MAX then leases, leased_bytes = {}, 0 end
    leases[service.name .. " " .. key] = {backend = backend, start_ms = now_ms, end_ms = now_ms + lease_ms}
  end
  if backend then
    forward_decision(handle, service, backend, decision["x-affinity-cookie"], is_retry)
  elseif service.routes and not (decision[":status"] == "503" and decision["date"]) then    -- only the agent's has a date
    fall_back(handle, service, key)
  else
    handle:respond({[":status"] = "503"}, "no backend from the affinity agent\n")
  end
end

function envoy_on_response(handle)
  local route = handle:metadata()
  local service = SERVICES[route:get("service")]
  if not service then return end
  local headers, is_retry = handle:headers(), route:get("is_retry")
  if headers:get("x-affinity-retried") then    -- a later attempt has handled the response
    leases, leased_bytes = {}, 0    -- a backend has failed, so its sessions may have moved
    if not is_retry then headers:remove("x-affinity-retried") end
    return
  end
  if is_retry then headers:replace("x-affinity-retried", "1") end
  local metadata = handle:streamInfo():dynamicMetadata():get("rocinante")
  local response = metadata and metadata.response
  if not response then return end
  if response.headers then
    local issued = headers:get(service.issuing_header)
    local query = service.ends_by_delete and response.method == "DELETE" and "?delete=" .. headers:get(":status")
    if issued or query then
      response.headers["x-affinity-backend"], response.headers["x-affinity-issued"] = metadata.backend, issued
      call_agent(handle, service, "observe", response.headers, query)
    end
  end
  if response.cookie then set_cookie(handle:headers(), response.cookie) end
end
