-- Prepares the global environment of a script, and returns the function that runs it.
--
-- `execute` runs a Redis command. `check` raises an error if the script has exceeded a limit.
-- `load_matcher` compiles matcher.lua, which few scripts need. `random` is described in sandbox.rs.
local execute, check, sha1, load_matcher, random = ...
local _G, error, rawget, tonumber, tostring, type = _G, error, rawget, tonumber, tostring, type
local protected_call, select, string, table = pcall, select, string, table

-- Coroutines and finalizers would run without the instruction hook. The other functions load code,
-- perform I/O, or loop without executing instructions.
for _, name in ipairs({
  "collectgarbage", "coroutine", "dofile", "gcinfo", "getfenv", "load", "loadfile", "loadstring",
  "newproxy", "print", "setfenv",
}) do
  _G[name] = nil
end
string.dump, string.gfind, table.foreach, table.foreachi = nil, nil, nil, nil

-- Errors

local function rethrow_if_fatal(ok, ...)
  if not ok then check((...)) end
  return ok, ...
end

local function try(...)
  return rethrow_if_fatal(protected_call(...))
end

local function is_error(value)
  return type(value) == "table" and rawget(value, "err") ~= nil
end

local function finish(handler, ok, ...)
  if ok then return true, ... end
  return false, (handler((...)))
end

local function unwrap_error(value)
  if is_error(value) then return value.err end
  return value
end

function pcall(...) return finish(unwrap_error, try(...)) end

-- The built-in xpcall would call its handler from within the hook, where hooks are disabled.
function xpcall(body, handler) return finish(handler, try(body)) end

-- The hook cannot interrupt a library function, so the cost of each call is bounded in advance.

local STEPS_MAX, PATTERN_BYTES_MAX, ELEMENTS_MAX = 2e8, 256, 2 ^ 21
local find, gsub, sub, concat, raw_unpack = string.find, string.gsub, string.sub, table.concat, unpack
local matcher

-- A backtracking match tries at most every way to divide the subject among the repetitions.
local function estimate_steps(subject, pattern, is_always_unanchored)
  local steps = #pattern + 1
  local unescaped, scans = gsub(gsub(pattern, "%%%p", "a"), "%%[b1-9]", "a")
  local _, repetitions = gsub(unescaped, "[*+?-]", "")
  if is_always_unanchored or sub(pattern, 1, 1) ~= "^" then repetitions = repetitions + 1 end
  for i = 1, repetitions do steps = steps * (#subject + i) / i end
  return steps * (1 + scans * #subject)
end

for _, name in ipairs({ "find", "match", "gmatch", "gsub" }) do
  local original = string[name]
  string[name] = function(subject, pattern, ...)
    if type(subject) == "number" then subject = tostring(subject) end
    if type(pattern) == "number" then pattern = tostring(pattern) end
    if type(subject) == "string" and type(pattern) == "string" then
      check()
      local steps = 1 / 0
      if name == "find" and select(2, ...) then
        steps = #subject * #pattern / 16
      elseif #pattern <= PATTERN_BYTES_MAX then
        steps = estimate_steps(subject, pattern, name == "gmatch")
      end
      local replacement = ...
      if name == "gsub" and type(replacement) == "string" then
        steps = steps + #subject * #replacement
      elseif name == "gsub" and type(replacement) == "function" then
        local count = select(2, ...)
        if steps <= STEPS_MAX then
          return original(subject, pattern, function(...) return (replacement(...)) end, count)
        end
      end
      if steps > STEPS_MAX then
        -- The worst case is rare, so the call continues in a matcher that the hook can interrupt.
        -- A plain search that reaches this point always exceeds the second limit.
        if #pattern > PATTERN_BYTES_MAX or #subject * #pattern > STEPS_MAX
          or find(pattern, "%%[1-9]") or find(pattern, "%z") then
          error("the pattern is too complex for a string of this length", 2)
        end
        matcher = matcher or load_matcher()(find, gsub, sub, concat, raw_unpack)
        return matcher[name](subject, pattern, ...)
      end
    end
    return original(subject, pattern, ...)
  end
end

local function check_index(index, lowest)
  index = tonumber(index)
  if index and not (index >= lowest and index <= ELEMENTS_MAX) then error("index out of range", 3) end
end

local rep, insert, remove, sort = string.rep, table.insert, table.remove, table.sort

function string.rep(text, count)
  return rep(text, text == "" and 0 or count)
end

function unpack(list, first, last)
  check_index(first, -ELEMENTS_MAX)
  check_index(last or #list, -ELEMENTS_MAX)
  return raw_unpack(list, first, last)
end

function table.insert(list, ...)
  check_index(#list, 0)
  if select("#", ...) > 1 then check_index((...), 0) end
  return insert(list, ...)
end

function table.remove(list, ...)
  check_index(#list, 0)
  return remove(list, ...)
end

function table.sort(list, is_less)
  return sort(list, function(a, b)
    if is_less then return (is_less(a, b)) end
    return a < b
  end)
end

-- Random numbers

local function to_integer(value)
  local number = tonumber(value)
  if not number then error("bad argument (number expected, got " .. type(value) .. ")", 3) end
  return (math.modf(number))
end

function math.randomseed(seed) random(to_integer(seed)) end

function math.random(...)
  local count, low, high = select("#", ...), ...
  if count == 0 then return random() end
  if count > 2 then error("wrong number of arguments", 2) end
  if count == 1 then low, high = 1, low end
  low, high = to_integer(low), to_integer(high)
  if low > high then error("bad argument to 'random' (interval is empty)", 2) end
  return math.floor(random() * (high - low + 1)) + low
end

-- The Redis API

local ARGUMENT_ERROR = "ERR wrong number or type of arguments"

redis = {
  pcall = execute,
  call = function(...)
    local reply = execute(...)
    if is_error(reply) then error(reply) end
    return reply
  end,
  error_reply = function(text)
    if type(text) ~= "string" then return { err = ARGUMENT_ERROR } end
    if sub(text, 1, 1) == "-" then text = sub(text, 2) end
    -- The first of several words is the error code.
    return { err = find(text, " ", 1, true) and text or "ERR " .. text }
  end,
  status_reply = function(text)
    if type(text) ~= "string" then return { err = ARGUMENT_ERROR } end
    return { ok = text }
  end,
  sha1hex = sha1,
  replicate_commands = function() return true end,
}

setmetatable(_G, {
  __index = function(_, name)
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
  end,
  __newindex = function() error("Attempt to modify a readonly table", 2) end,
})

return try
