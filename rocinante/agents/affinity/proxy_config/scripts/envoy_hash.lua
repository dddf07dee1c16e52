-- The agent's hash of a known key: `session_flow` in flows/session.py, and `_rendezvous` in backends/policy.py.
-- Envoy's Lua has no hash functions, and its own hash policies would choose other backends than the agent has.
local band, bnot, bxor, ror, rshift, tobit = bit.band, bit.bnot, bit.bxor, bit.ror, bit.rshift, bit.tobit

-- Both hashes start with the fractional bits of the primes' square roots, and SHA-256 also uses their cube roots.
local SQUARE_ROOTS, CUBE_ROOTS = {}, {}
for number = 2, 311 do
  local divisor = 2
  while number % divisor ~= 0 do divisor = divisor + 1 end
  if divisor == number then
    table.insert(SQUARE_ROOTS, tobit(math.floor(number ^ (1 / 2) % 1 * 2 ^ 32)))
    table.insert(CUBE_ROOTS, tobit(math.floor(number ^ (1 / 3) % 1 * 2 ^ 32)))
  end
end

local function read_word(text, offset)
  local a, b, c, d = text:byte(offset + 1, offset + 4)
  return tobit(((a * 256 + b) * 256 + c) * 256 + d)
end

local function pack_word(word)
  return string.char(rshift(word, 24), band(rshift(word, 16), 255), band(rshift(word, 8), 255), band(word, 255))
end

local function sha256(text)
  text = text .. "\128" .. ("\0"):rep((55 - #text) % 64 + 4) .. pack_word(8 * #text)
  local state = {unpack(SQUARE_ROOTS, 1, 8)}
  for offset = 0, #text - 1, 64 do
    local w, a, b, c, d, e, f, g, h = {}, unpack(state)
    for i = 1, 64 do
      local x, y = w[i - 15], w[i - 2]
      w[i] = i <= 16 and read_word(text, offset + 4 * i - 4) or
        tobit(w[i - 16] + bxor(ror(x, 7), ror(x, 18), rshift(x, 3)) + w[i - 7] + bxor(ror(y, 17), ror(y, 19), rshift(y, 10)))
      local first = h + bxor(ror(e, 6), ror(e, 11), ror(e, 25)) + bxor(band(e, f), band(bnot(e), g)) + CUBE_ROOTS[i] + w[i]
      local second = bxor(ror(a, 2), ror(a, 13), ror(a, 22)) + bxor(band(a, b), band(a, c), band(b, c))
      a, b, c, d, e, f, g, h = tobit(first + second), a, b, c, tobit(d + first), e, f, g
    end
    for i, word in ipairs({a, b, c, d, e, f, g, h}) do state[i] = tobit(state[i] + word) end
  end
  for i = 1, 8 do state[i] = pack_word(state[i]) end
  return table.concat(state)
end

local PERMUTATIONS = "0123456789abcdefea489fd61c02b753b8c052fdae3671947931dcbe265a40f8905724afe1bc683d" ..
  "2c6a0b834d75fe19c51fed4a0763928bdb7ec13950f4862a6fe9b308c2d714a5a2847615fb9e3cd0"

-- Returns the BLAKE2s digest of 6 bytes as a number, for a text of at most one block (RFC 7693).
local function blake2s(text)
  local block, v = text .. ("\0"):rep(64 - #text), {}
  for i = 0, 15 do v[i] = SQUARE_ROOTS[i % 8 + 1] end
  v[0], v[12], v[14] = bxor(v[0], 0x01010006), bxor(v[12], #text), bnot(v[14])
  local first, second = v[0], v[1]
  for step = 0, 159 do
    local a, shift, is_odd = rshift(step, 1) % 4, rshift(step, 3) % 2, step % 2 == 1
    local b, c, d = 4 + (a + shift) % 4, 8 + (a + 2 * shift) % 4, 12 + (a + 3 * shift) % 4
    v[a] = tobit(v[a] + v[b] + bit.bswap(read_word(block, 4 * tonumber(PERMUTATIONS:sub(step + 1, step + 1), 16))))
    v[d] = ror(bxor(v[d], v[a]), is_odd and 8 or 16)
    v[c] = tobit(v[c] + v[d])
    v[b] = ror(bxor(v[b], v[c]), is_odd and 7 or 12)
  end
  return bit.bswap(bxor(first, v[0], v[8])) % 2 ^ 32 * 2 ^ 16 + rshift(bit.bswap(bxor(second, v[1], v[9])), 16)
end

local function pack_address(address)
  local host, port = address:match("^%[?(.-)%]?:(%d+)$")
  local function pack(text)
    local groups, quad = text:match("^(.-)(%d+%.[%d.]+)$")
    groups = (groups or text):gsub(":?(%x*):?", function(group) return group == "" and "" or pack_word(tonumber(group, 16)):sub(3) end)
    return groups .. (quad or ""):gsub("(%d+)%.?", string.char)
  end
  local head, tail = host:match("^(.*)::(.*)$")
  local packed = head and pack(head) .. ("\0"):rep(16 - #pack(head) - #pack(tail)) .. pack(tail) or pack(host)
  return packed .. pack_word(tonumber(port)):sub(3)
end

-- Sorts backends into the order in which the agent would choose them for a key.
local function sort_by_hash(service, key, backends)
  local seed = "\255" .. sha256(service.name .. "\0" .. (#key > KEY_BYTES_MAX and sha256(key) or key)):sub(1, 15)
  local scores = {}
  for _, backend in ipairs(backends) do
    local weight = service.weights[backend] or service.resolved_weight
    scores[backend] = -weight / math.log((blake2s(seed .. pack_address(backend)) + 0.5) / 2 ^ 48)
  end
  table.sort(backends, function(one, other) return scores[one] > scores[other] end)
end
