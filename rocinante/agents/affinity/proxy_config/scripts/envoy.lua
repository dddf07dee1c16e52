local leased_bytes    -- of this worker, which keeps each service's leases by key (agents/services/leases.py)

local function forget_leases()
  leased_bytes = 0
  for _, service in pairs(SERVICES) do service.leases = {} end
end
forget_leases()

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
local function forward(handle, headers, backend, may_retry, response)
  local metadata = handle:streamInfo():dynamicMetadata()
  metadata:set("rocinante", "backend", backend)
  -- In a namespace of its own, so that other responses have nothing to convert.
  if response then metadata:set("rocinante.response", "plan", response) end
  if may_retry then headers:replace("x-envoy-retry-on", "connect-failure") end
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
  -- The site's attempt does not count, because its route may also retry a response of the user's backend.
  headers:replace("x-affinity-fallback", (IS_RETRY and attempt or 0) .. " " .. digit)
  -- An unknown cookie may be valid at another host, and so may one whose backend this host cannot reach.
  local is_kept = tag and (not is_known or read_route(service, "keep-" .. tag))
  local has_moved = format and not is_kept and get_tag(markers[backend]) ~= tag
  local response = has_moved and {cookie = format_marker(format, markers[backend])}
  forward(handle, headers, backend, attempt < #backends and attempt <= FALLBACK_RETRIES, response)
end

local function forward_decision(handle, headers, service, backend, cookie)
  local response = cookie and {cookie = cookie}
  if service.issuing_header then
    response = {cookie = cookie, service = service.name, headers = describe_request(service, headers), method = headers:get(":method")}
    response.headers["x-affinity-backend"] = backend
  end
  forward(handle, headers, backend, not IS_RETRY, response)
end

function envoy_on_request(handle)
  local service = SERVICES[handle:metadata():get("service")]
  if not service then return end
  local headers = handle:headers()
  local key, now_ms, state = find_key(service, headers), handle:timestamp(), headers:get("x-affinity-fallback")
  if state and IS_RETRY then return fall_back(handle, service, key, state) end
  if state then headers:remove("x-affinity-fallback") end
  -- Envoy cannot retry a body that exceeds its buffer, so the agent tests the connection beforehand.
  -- No gRPC call states its size, and a test for each one would cost more than the call.
  local size = tonumber(headers:get("content-length") or "") or (service.is_grpc or headers:get(":method") == "GET") and 0
  local is_repeatable = size and size <= 1000000
  local lease = is_repeatable and key and service.leases[key]
  if lease and lease.start_ms <= now_ms and now_ms < lease.end_ms then
    return forward_decision(handle, headers, service, lease.backend)
  end
  local request = describe_request(service, headers)
  request["x-affinity-lease-key"] = HAS_LEASES and key or nil
  local operation = (IS_RETRY or not is_repeatable) and "retry" or "route"
  local query = not IS_RETRY and service.routes and "?fallback="
  local decision = call_agent(handle, service, operation, request, query, not IS_RETRY and service.is_issued and COOKIE_WAIT_MS)
  if decision[":status"] == "425" then decision = call_agent(handle, service, operation, request) end    -- no verdict yet
  local backend, lease_ms = decision["x-affinity-backend"], tonumber(decision["x-affinity-lease"] or "")
  if lease_ms then    -- it began before the call, so it ends before the agent expects it to
    leased_bytes = leased_bytes + #key + 200
    if leased_bytes > LEASED_BYTES_MAX then forget_leases() end
    service.leases[key] = {backend = backend, start_ms = now_ms, end_ms = now_ms + lease_ms}
  end
  if backend then
    forward_decision(handle, handle:headers(), service, backend, decision["x-affinity-cookie"])
  elseif service.routes and not (decision[":status"] == "503" and decision["date"]) then    -- only the agent's has a date
    fall_back(handle, service, key)
  else
    handle:respond({[":status"] = "503"}, "no backend from the affinity agent\n")
  end
end

function envoy_on_response(handle)
  local headers = handle:headers()
  -- A later attempt has handled such a response.
  if headers:get("x-affinity-retried") and SERVICES[handle:metadata():get("service")] then
    forget_leases()    -- a backend has failed, so its sessions may have moved
    if not IS_RETRY then headers:remove("x-affinity-retried") end
    return
  end
  if IS_RETRY then headers:replace("x-affinity-retried", "1") end
  local metadata = handle:streamInfo():dynamicMetadata():get("rocinante.response")
  if not metadata then return end
  local response = metadata.plan
  if response.headers then
    local service = SERVICES[response.service]
    local issued = headers:get(service.issuing_header)
    local query = service.ends_by_delete and response.method == "DELETE" and "?delete=" .. headers:get(":status")
    if issued or query then
      response.headers["x-affinity-issued"] = issued
      call_agent(handle, service, "observe", response.headers, query)
    end
  end
  if response.cookie then set_cookie(handle:headers(), response.cookie) end
end
