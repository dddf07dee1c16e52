-- Returns the part of a cookie or a marker that names its backend (cookies.py).
local function get_tag(value)
  return value:sub(29, 48)
end
