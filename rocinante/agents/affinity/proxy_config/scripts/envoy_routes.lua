-- Returns the backend and the marker for a key of the route directory (route_directory.py).
local function read_route(service, key)
  local file = io.open(service.directory .. "/" .. key)
  if not file then return nil end
  local text = file:read("*a")
  file:close()
  return text:match("@(.+)@(.+)")
end

-- Returns a function like `read_route`, which also knows the routes of this file.
local function open_routes(service)
  local is_current = next(service.markers) == nil    -- a directory that knows no backend of this file is outdated
  for _, marker in pairs(service.markers) do is_current = is_current or read_route(service, get_tag(marker)) ~= nil end
  return function(key)
    local backend, marker
    if is_current then backend, marker = read_route(service, key) end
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
