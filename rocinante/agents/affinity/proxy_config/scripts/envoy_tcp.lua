-- Returns the client's backend for this attempt, or nil if the agent refuses the client.
local function look_up(handle, service, client, attempt)
  local decision = handle:httpCall("rocinante:agent", {
    [":method"] = "GET", [":authority"] = "agent",
    [":path"] = (attempt == 1 and "/route/" or "/retry/") .. service.name .. "?fallback=",
    ["x-affinity-key"] = client, ["x-affinity-config"] = service.fingerprint,
    ["x-envoy-retry-on"] = "reset", ["x-envoy-max-retries"] = "3",
  }, nil, WAIT_MS)
  local backend = decision["x-affinity-backend"]
  if backend or decision["date"] then return backend end    -- only the agent's response has a date
  local backends = list_attempts(open_routes(service), "new-0")
  sort_by_hash(service, client, backends)
  return backends[attempt]
end

function envoy_on_request(handle)
  local headers = handle:headers()
  local service, extra_port = SERVICES[headers:get("x-affinity-service")], headers:get("x-affinity-port")
  local backend = look_up(handle, service, headers:get("x-affinity-key"), tonumber(headers:get("x-affinity-attempt")))
  if not backend then return handle:respond({[":status"] = "503"}, "") end
  handle:headers():replace("x-affinity-backend", extra_port == "0" and backend or backend:match("^.*:") .. extra_port)
end
