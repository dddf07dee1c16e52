function envoy_on_request(handle)
  local service = SERVICES[handle:metadata():get("service")]
  if not service then return end
  local tag, format = find_tag(service, handle:headers())
  if service.routes[tag] then handle:setUpstreamOverrideHost(service.routes[tag], false) end
  handle:streamInfo():dynamicMetadata():set("rocinante", "request", {tag = tag, format = format})
end

function envoy_on_response(handle)
  local service = SERVICES[handle:metadata():get("service")]
  local request = service and (handle:streamInfo():dynamicMetadata():get("rocinante") or {}).request
  if not request then return end
  local headers = handle:headers()
  local marker = service.markers[headers:get("x-affinity-backend")]
  headers:remove("x-affinity-backend")
  if marker and get_tag(marker) ~= request.tag then set_cookie(headers, format_marker(request.format, marker)) end
end
