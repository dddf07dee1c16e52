-- Envoy joins repeated headers with a comma, which does not separate cookies.
local function read_cookies(headers)
  local text = headers:get("cookie")
  if not (text and text:find(",", 1, true)) then return text end
  local values = {}
  for index = 1, headers:getNumValues("cookie") do values[index] = headers:getAtIndex("cookie", index - 1) end
  return table.concat(values, "; ")
end

local function set_cookie(headers, cookie)
  local directives = "private"
  for directive in (headers:get("cache-control") or ""):gsub('[Pp]rivate="[^"]*"', ""):gmatch("[^,%s][^,]*") do
    local name = directive:lower():match("^[^=%s]*")
    if name ~= "public" and name ~= "private" and name ~= "s-maxage" then
      directives = directives .. ", " .. directive
    end
  end
  headers:replace("cache-control", directives)
  for _, name in ipairs(SHARED_CACHE_HEADERS) do headers:remove(name) end
  headers:add("set-cookie", cookie)
end

-- Returns the tag of an issued cookie or nil, and the format of the Set-Cookie value for a marker (cookie_routes.py).
local function find_tag(service, headers)
  local cookies, name, tag = " " .. (read_cookies(headers) or "")
  for _, candidate in ipairs(service.cookie_names) do
    name = candidate
    local value = cookies:match("[; ]" .. name:gsub("%p", "%%%0") .. "=(Rc1[ab]" .. service.pattern .. "[-%w_]+)")
    tag = value and #value == 60 and get_tag(value) or nil
    if tag then break end
  end
  local attributes = service.attributes[headers:get("x-forwarded-proto") == "https" and 2 or 1]
  return tag, name .. "=MARKER; " .. attributes
end

local function format_marker(format, marker)
  return (format:gsub("=MARKER", "=" .. marker, 1))
end
