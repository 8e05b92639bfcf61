-- Lua 5.1's pattern functions, without back references, for calls whose worst case is too slow for
-- the library. Backtracking happens in Lua, where the instruction hook can stop it. The library
-- matches only one item at a time, which takes linear time.
local find, gsub, sub, concat, unpack = ...

-- Returns the position of the last byte of the character class that starts at `at`.
local function find_class_end(pattern, at)
  local first = sub(pattern, at, at)
  if first == "%" then return at + 1 end
  if first ~= "[" then return at end
  at = at + (sub(pattern, at + 1, at + 1) == "^" and 2 or 1)
  repeat
    if at > #pattern then error("malformed pattern (missing ']')", 0) end
    at = at + (sub(pattern, at, at) == "%" and 2 or 1)
  until sub(pattern, at, at) == "]"
  return at
end

-- Splits a pattern into items. An item opens a capture, closes one, or has an anchored `test`.
local function parse(pattern, may_anchor)
  local items = { captures = 0, is_anchored = may_anchor and sub(pattern, 1, 1) == "^" }
  local unclosed, at = {}, items.is_anchored and 2 or 1
  while at <= #pattern do
    local first, pair, item, last = sub(pattern, at, at), sub(pattern, at, at + 1), {}, at
    if first == "(" then
      items.captures = items.captures + 1
      item.opens = items.captures
      if pair == "()" then last = at + 1 else unclosed[#unclosed + 1] = item.opens end
    elseif first == ")" then
      item.closes = unclosed[#unclosed] or error("invalid pattern capture", 0)
      unclosed[#unclosed] = nil
    elseif pair == "$" then
      item.test = "^$"
    elseif pair == "%b" or pair == "%f" then
      last = pair == "%b" and at + 3 or find_class_end(pattern, at + 2)
      item.test = "^" .. sub(pattern, at, last)
    else
      last = find_class_end(pattern, at)
      item.test = first == "$" and "^%$" or "^" .. sub(pattern, at, last)
      if find(pattern, "^[*+?-]", last + 1) then
        last = last + 1
        item.quantifier = sub(pattern, last, last)
        if item.quantifier ~= "-" then item.test = item.test .. item.quantifier end
      end
    end
    items[#items + 1], at = item, last + 1
  end
  if #unclosed > 0 then error("unfinished capture", 0) end
  return items
end

-- Matches the items from `index` onward, and returns the position after the match.
local function match_items(subject, items, index, at)
  local item = items[index]
  if not item then return at end
  if not item.test then
    item.at = at
  elseif item.quantifier == "-" then
    while true do
      local after = match_items(subject, items, index + 1, at)
      if after or not find(subject, item.test, at) then return after end
      at = at + 1
    end
  else
    local _, last = find(subject, item.test, at)
    if not last then return nil end
    if item.quantifier then
      for rest = last + 1, item.quantifier == "+" and at + 1 or at, -1 do
        local after = match_items(subject, items, index + 1, rest)
        if after then return after end
      end
      return nil
    end
    at = last + 1
  end
  return match_items(subject, items, index + 1, at)
end

-- Returns the bounds and the captures of the first match at or after `from`. If the pattern has no
-- captures, the whole match is the only capture.
local function search(subject, items, from)
  for first = from, items.is_anchored and from or #subject + 1 do
    local after = match_items(subject, items, 1, first)
    if after then
      local captures = { sub(subject, first, after - 1) }
      for index = 1, #items do
        local item = items[index]
        if item.opens then
          captures[item.opens] = item.at
        elseif item.closes then
          captures[item.closes] = sub(subject, captures[item.closes], item.at - 1)
        end
      end
      return first, after - 1, captures
    end
  end
end

local function to_position(subject, init)
  init = tonumber(init or 1) or error("the start position is not a number", 0)
  if init < 0 then init = #subject + init + 1 end
  if init > #subject then return #subject + 1 end
  return init >= 1 and init - init % 1 or 1
end

local function expand(replacement, whole, captures)
  local kind, value = type(replacement), nil
  if kind == "function" then
    value = replacement(unpack(captures))
  elseif kind == "table" then
    value = replacement[captures[1]]
  else
    value = gsub(replacement, "%%(.)", function(escaped)
      if escaped == "0" then return whole end
      if not find(escaped, "%d") then return escaped end
      return captures[tonumber(escaped)] or error("invalid capture index", 0)
    end)
  end
  if value and type(value) ~= "string" and type(value) ~= "number" then
    error("invalid replacement value (a " .. type(value) .. ")", 0)
  end
  return value or whole
end

local matcher = {}

function matcher.find(subject, pattern, init)
  local items = parse(pattern, true)
  local first, last, captures = search(subject, items, to_position(subject, init))
  if not first then return nil end
  return first, last, unpack(captures, 1, items.captures)
end

function matcher.match(subject, pattern, init)
  local first, _, captures = search(subject, parse(pattern, true), to_position(subject, init))
  if not first then return nil end
  return unpack(captures)
end

function matcher.gmatch(subject, pattern)
  local items, from = parse(pattern, false), 1
  return function()
    local first, last, captures = search(subject, items, from)
    if not first then return end
    from = (last < first and first or last) + 1
    return unpack(captures)
  end
end

function matcher.gsub(subject, pattern, replacement, limit)
  local items, parts, count, uncopied, from = parse(pattern, true), {}, 0, 1, 1
  limit = tonumber(limit or #subject + 1) or error("the replacement count is not a number", 0)
  while count + 1 <= limit do
    local first, last, captures = search(subject, items, from)
    if not first then break end
    parts[#parts + 1] = sub(subject, uncopied, first - 1)
    parts[#parts + 1] = expand(replacement, sub(subject, first, last), captures)
    count, uncopied, from = count + 1, last + 1, (last < first and first or last) + 1
    if items.is_anchored then break end
  end
  parts[#parts + 1] = sub(subject, uncopied)
  return concat(parts), count
end

return matcher
