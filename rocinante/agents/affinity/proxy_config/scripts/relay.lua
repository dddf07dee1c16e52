local READ_BYTES, HEAD_BYTES_MAX = 65536, 262144
local REQUESTS_MAX = 500    -- per connection from the site, because nginx frees some memory only at its end
local CHUNKED, UNTIL_CLOSE = -1, math.huge    -- the lengths of bodies without a Content-Length

-- Returns a head and the bytes after it, or nil and the cause. `data` has already been received.
local function read_head(socket, data)
    while true do
        local _, last = data:find("\n\r\n", 1, true)
        local text = last and data:sub(1, last) or data
        local _, bare = text:find("\n\n", 1, true)
        if bare then text, last = text:sub(1, bare), bare end
        if last then return {text = text, lower = text:lower()}, data:sub(last + 1) end
        if #data > HEAD_BYTES_MAX then return nil, "the headers are too large" end
        local more, problem = socket:receiveany(READ_BYTES)
        if not more then return nil, problem end
        data = data .. more
    end
end

-- Returns the joined values of a header, or nil. `prefix` is a line feed, the name in lower case, and a colon.
local function find_header(head, prefix, start)
    local _, colon = head.lower:find(prefix, start or 1, true)
    if not colon then return nil end
    local text = head.text
    local first, last = colon + 1, text:find("\n", colon, true)
    local others = find_header(head, prefix, last)
    while first < last and text:byte(first) <= 32 do first = first + 1 end
    while first <= last and text:byte(last) <= 32 do last = last - 1 end
    local value = text:sub(first, last)
    return others and value .. (prefix == "\ncookie:" and ";" or ",") .. others or value
end

local function add_header(text, line)
    return text:match("^(.*\n)\r?\n$") .. line .. "\r\n\r\n"
end

local function is_persistent(head)
    local connection = find_header(head, "\nconnection:")
    return not (connection and connection:lower():find("close", 1, true) or head.is_http10)
end

-- Returns the length of a body, or `default` if the head has no framing.
local function find_length(head, default)
    local encoding, length = find_header(head, "\ntransfer-encoding:"), find_header(head, "\ncontent-length:")
    if encoding then
        return not (length or head.is_http10) and encoding:lower() == "chunked" and CHUNKED or UNTIL_CLOSE
    end
    if length then return #length < 16 and length:find("^%d+$") and tonumber(length) or UNTIL_CLOSE end
    return default
end

-- These two send `text`, and then a body that starts with `data`. They return the number of bytes that were received
-- after its end, or nil if it is incomplete.
local function copy_bytes(source, target, text, data, length)
    while #data < length do
        if not target:send({text, data}) then return nil end
        text, length = "", length - #data
        data = source:receiveany(READ_BYTES)
        if not data then return nil end
    end
    return target:send({text, data:sub(1, length)}) and #data - length
end

local function copy_chunks(source, target, text, data)
    local position, is_trailer = 1, false    -- the position of the next line, which may not have arrived yet
    while true do
        local start = math.min(position, #data + 1)    -- an index of a string has only 32 bits
        local line_end = data:find("\n", start, true)
        if not line_end then
            local partial_line = data:sub(start)
            if #partial_line > HEAD_BYTES_MAX or not target:send({text, data:sub(1, start - 1)}) then return nil end
            text, position = "", math.max(position - #data, 1)
            data = source:receiveany(READ_BYTES)
            if not data then return nil end
            data = partial_line .. data
        elseif line_end == position or (line_end == position + 1 and data:byte(position) == 13) then
            if is_trailer then return copy_bytes(source, target, text, data, line_end) end
            position = line_end + 1
        elseif is_trailer then
            position = line_end + 1
        else
            local digits = data:match("^0*(%x+)", position)
            if not digits or #digits > 12 then return nil end
            local size = tonumber("0x" .. digits)
            position, is_trailer = line_end + 1 + size, size == 0
        end
    end
end

local function copy_body(source, target, text, data, length)
    return (length == CHUNKED and copy_chunks or copy_bytes)(source, target, text, data, length)
end

local has_tls_client = ngx.var.server_addr == settings.tls_listener
local agent = ngx.socket.tcp()
agent:settimeout(settings.wait_ms)

-- Returns the head of the agent's response, or nil and the cause.
local function call_agent(operation, request, query, headers)
    local lines = {"GET /", operation, "/", settings.service, query, " HTTP/1.1\r\n", settings.fixed_headers, headers}
    for _, header in ipairs(settings.copied_headers) do
        local value = has_tls_client and header[1] == "X-Forwarded-Proto: " and "https"
            or find_header(request, header[2]) or header[3] and find_header(request, header[3])
        if value and value ~= "" then lines[#lines + 1] = header[1] .. value .. "\r\n" end
    end
    lines[#lines + 1] = "\r\n"
    local cause
    for _ = 1, 3 do    -- a restart of the agent closes its connections
        local is_connected, reply
        is_connected, cause = agent:connect(unpack(settings.agent))
        if not is_connected then break end
        agent:send(lines)
        reply, cause = read_head(agent, "")
        local status = reply and reply.text:sub(10, 12)
        if not (status == "200" and is_persistent(reply) and agent:setkeepalive(30000, 64)) then agent:close() end
        if status == "200" then return reply end
        cause = status and "status " .. status or cause
        if status or cause == "timeout" then break end
    end
    ngx.log(ngx.ERR, "the affinity agent failed to serve /", operation, "/", settings.service, ": ", cause)
    return nil, cause
end

-- The lookups in progress in this worker, by the header that contains the key.
package.loaded[settings.name] = package.loaded[settings.name] or {}
local lookups = package.loaded[settings.name]
local semaphore = require("ngx.semaphore")

-- Calls /route. A browser requests many resources at once, so a request shares a lookup that is in progress for its
-- key. No response is kept after it has arrived.
local function route(request)
    local key = find_header(request, settings.key_header)
    if not (key and key:find(settings.key_prefix, 1, true)) or key == "" then
        return call_agent("route", request, settings.query, "")
    end
    local lookup = lookups[key]
    if lookup then
        lookup.done = lookup.done or assert(semaphore.new())
        lookup.waiters = lookup.waiters + 1
        if not lookup.done:wait(settings.wait_ms / 1000) then
            if lookups[key] == lookup then lookups[key] = nil end
            return nil, "timeout"
        end
        -- The agent chooses a cookie by other headers too, and its errors may apply to only one request.
        if lookup.is_shareable then return lookup.decision, lookup.problem end
        return call_agent("route", request, settings.query, "")
    end
    lookup = {waiters = 0}
    lookups[key] = lookup
    local decision, problem = call_agent("route", request, settings.query, "")
    if lookups[key] == lookup then lookups[key] = nil end
    if lookup.done then
        lookup.decision, lookup.problem = decision, problem
        lookup.is_shareable = problem == "timeout" or decision and not find_header(decision, "\nx-affinity-cookie:")
        lookup.done:post(lookup.waiters)
    end
    return decision, problem
end

-- Waits until the agent has stored the key that a response sets, or has ended the session.
local function observe(request, response, address)
    local issued = find_header(response, settings.issued_header)
    if issued and settings.key_header == settings.issued_header then
        issued = issued ~= find_header(request, settings.key_header) and issued    -- an echo is not a new key
    end
    local is_delete = settings.ends_by_delete and request.text:sub(1, 7) == "DELETE "
    if issued or is_delete then
        local headers = {"X-Affinity-Backend: ", address, "\r\nX-Affinity-Issued: ", issued or "", "\r\n"}
        call_agent("observe", request, is_delete and "?delete=" .. response.text:sub(10, 12) or "", headers)
    end
end

-- Returns whether the application lets shared caches store a response.
local function is_shareable(response, cache_control)
    if (find_header(response, "\nx-accel-expires:") or ""):find("^@?0*[1-9]") then return true end
    for _, prefix in ipairs({"\ncdn-cache-control:", "\nsurrogate-control:"}) do
        if (find_header(response, prefix) or ""):lower():find("max%-age=0*[1-9]") then return true end
    end
    if cache_control:find("private") or cache_control:find("no%-store") or cache_control:find("no%-cache") then
        return false
    end
    return cache_control:find("public") or cache_control:find('max%-?age="?0*[1-9]')
end

-- Returns the head of a response with the route cookie, which no shared cache may store. A shareable response that
-- starts no session stays as it is.
local function add_route_cookie(response, cookie)
    local cache_control = (find_header(response, "\ncache-control:") or ""):lower()
    if is_shareable(response, cache_control) and not find_header(response, "\nset-cookie:") then
        return response.text
    end
    local directives = "private"
    for directive in cache_control:gsub('="[^"]*[^"%d][^"]*"', ""):gmatch("[^,%s]+") do    -- without lists of headers
        local name = directive:match("[^=]*")
        if name ~= "public" and name ~= "private" and name ~= "s-maxage" then
            directives = directives .. ", " .. directive
        end
    end
    local text = response.text:gsub("\n([^:\n]+):[^\n]*", function(name)
        return settings.cache_headers[name:lower()] and ""
    end)
    return add_header(text, "Cache-Control: " .. directives .. "\r\nX-Accel-Expires: 0\r\nSet-Cookie: " .. cookie)
end

local first_request = ngx.req.raw_header()
local site, backend = assert(ngx.req.socket(true)), ngx.socket.tcp()

-- Ends both threads, and closes all connections.
local function stop(last_response)
    if last_response then site:send(last_response) end
    return ngx.exit(ngx.HTTP_OK)
end

local function reject(status)
    local body = "<html><body><h1>" .. status .. "</h1></body></html>\n"
    local framing = "Content-Type: text/html\r\nContent-Length: " .. #body .. "\r\nConnection: close\r\n\r\n"
    return stop({"HTTP/1.1 ", status, "\r\n", framing, body})
end

-- The site would repeat a request whose reused connection just closes. After an invalid response it does not, and
-- shows its own error page, as it does when it has the connection to a backend that fails.
local function fail(address, cause)
    ngx.log(ngx.ERR, "the backend ", address, " of ", settings.service, " failed: ", cause)
    return stop("HTTP/1.1 502 Bad Gateway\r\nrocinante-backend-failed\1\r\n\r\n")
end

-- Each period has its own pool, which limits the age of a reused connection.
local function connect(address, timeout_ms)
    backend:settimeouts(timeout_ms or 0, 0, 0)    -- 0 is the default
    local pool = settings.name .. " " .. address .. " " .. math.floor(ngx.now() / settings.pooled_s)
    local colon = address:find(":", (address:find("]", 1, true) or 0) + 1, true)
    local ok, cause = backend:connect(address:sub(1, colon - 1), tonumber(address:sub(colon + 1)), {pool = pool})
    if ok and settings.server_name and backend:getreusedtimes() == 0 then
        ok, cause = backend:sslhandshake(false, settings.server_name, true)
    end
    return ok, cause
end

-- Connects to the backend of a request. Returns its address, and the agent's response.
local function open_backend(request)
    local decision, problem = route(request)
    if not decision then
        return reject(problem == "status 431" and "431 Request Header Fields Too Large" or "503 Service Unavailable")
    end
    local address = find_header(decision, "\nx-affinity-backend:")
    local ok, cause = connect(address, 2000)    -- the agent then tests the backend
    if not ok then
        decision = call_agent("retry", request, settings.query, "")
        if not decision then return fail(address, cause) end
        address = find_header(decision, "\nx-affinity-backend:")
        ok, cause = connect(address)
    end
    if not ok then return fail(address, cause) end
    return address, decision
end

local function copy_response(exchange, request, address, decision)
    local response, data, status = nil, "", nil
    repeat
        response, data = read_head(backend, data)
        if not response then return fail(address, data) end
        status = tonumber(response.text:match("^HTTP/1%.%d +(%d%d%d)"))
        if not status then return fail(address, "the status line is invalid") end
    until status >= 200 or status == 101
    response.is_http10 = response.text:byte(8) == 48
    observe(request, response, address)
    local cookie = find_header(decision, "\nx-affinity-cookie:")
    local text = cookie and add_route_cookie(response, cookie) or response.text

    exchange.is_tunnel = status == 101
    local length = exchange.is_tunnel and UNTIL_CLOSE or find_length(response, UNTIL_CLOSE)
    if not exchange.is_tunnel and (status == 204 or status == 304 or request.text:sub(1, 5) == "HEAD ") then
        length = 0
    end
    local is_last = exchange.is_last or length == UNTIL_CLOSE or not exchange.is_sent or ngx.worker.exiting()
    text = add_header(text, "X-Pad: " .. address)    -- for the site's log, and not its client
    if is_last and not exchange.is_tunnel then text = add_header(text, "Connection: close") end
    local excess = copy_body(backend, site, text, data, length)
    if is_last or not excess then return stop() end
    -- An idle connection ends before a backend would close it, because a request that fails is not repeated.
    local is_reusable = excess == 0 and is_persistent(request) and is_persistent(response)
    if not (is_reusable and backend:setkeepalive(1000, 64)) then backend:close() end
    exchange.is_complete = true
end

-- An error in a thread would otherwise leave the site waiting.
local function run_response_thread(...)
    local ok, problem = pcall(copy_response, ...)
    if not ok then
        ngx.log(ngx.ERR, problem)
        return stop()
    end
end

local data = first_request
for number = 1, REQUESTS_MAX do
    local request, body = read_head(site, data)
    if not request then return stop() end
    request.is_http10 = request.text:byte(request.text:find("\n", 1, true) - 2) == 48
    local address, decision = open_backend(request)
    local exchange = {is_last = number == REQUESTS_MAX}
    local thread = ngx.thread.spawn(run_response_thread, exchange, request, address, decision)
    exchange.is_sent = copy_body(site, backend, request.text, body, find_length(request, 0)) == 0
    repeat    -- a backend may respond without reading the rest
        data = site:receiveany(READ_BYTES)
        if not data then return stop() end
    until exchange.is_sent
    if exchange.is_tunnel then copy_bytes(site, backend, "", data, UNTIL_CLOSE) end
    if not exchange.is_complete then return stop() end
    ngx.thread.wait(thread)
end
