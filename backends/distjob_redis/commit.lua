-- Commit: compare-and-set one VM's value and publish its wake-ups, atomically.
--
--   KEYS  the version counter, the VM, the author's session, the epoch, the sessions to wake ...
--   ARGV  1: the expected version ("0": no value; "-1": none matches, but a pause is reported)
--         2: ":" .. the new value ("": delete the value)
--         3: the session's settle number as known to the author
--         4: flags ("x": exclusive, "r": replicated, "t": transient)
--         5: the wake-up command (optional: SPUBLISH in a cluster; default PUBLISH)
--
-- Returns one of:
--   an integer              committed; the new version
--   {"made", the new version, the replication id, the number of replicas}
--                           committed, with the flag "r"
--   "version:value" or nil  conflict; the VM's current value
--   {index, ...}            these sessions have ended (0: the author, 1: the first to wake, ...)
--   {-1, number}            the session was settled after this was sent; its new settle number
--   {-2, microseconds}      exclusive commits are paused for this long; see epoch.lua
--
-- Values are opaque to this script. It runs on Redis 6.2 and later, and on Valkey.

local author = redis.call('GET', KEYS[3])
if not author then
  return {0}
end
local number = string.match(author, '^(%d+):')
if number ~= ARGV[3] and tonumber(number) > tonumber(ARGV[3]) then
  return {-1, tonumber(number)}
end

local expected, flags = ARGV[1], ARGV[4]
local stored = redis.call('GET', KEYS[2])
local conflict = expected ~= '0'
if stored then
  conflict = string.sub(stored, 1, #expected + 1) ~= expected .. ':'
end
if conflict and expected ~= '-1' then
  return stored
end

local epoch, refusal
if flags ~= '' and not (flags == 'x' and unpaused(KEYS[4])) then
  epoch, refusal = load_epoch(KEYS[4], 1000 * string.match(author, '^%d+:%w*:(%d+):'), false)
  if refusal then
    return refusal
  end
  local left = string.find(flags, 'x') and pause_left(epoch) or 0
  if left > 0 then
    force_set(KEYS[4], epoch_text(epoch))
    return {-2, left}
  end
end
if conflict then
  return stored
end

local secrets
if #KEYS > 4 then
  local ended = {}
  secrets = {}
  for i = 5, #KEYS do
    local woken = redis.call('GET', KEYS[i])
    if woken then
      secrets[i] = string.match(woken, '^%d+:(%x+):') or ''
    else
      ended[#ended + 1] = i - 4
    end
  end
  if #ended > 0 then
    -- Their clients may be alive and still rely on them: notify them before their jobs are taken over.
    for _, index in ipairs(ended) do
      local channel, suffix = string.match(KEYS[index + 4], '^(.*)%.(%d+)$')
      if channel then
        redis.pcall(ARGV[5] or 'PUBLISH', channel, 'ended:' .. suffix)
      end
    end
    return ended
  end
end

local version, digits, counter = next_version(KEYS[1])
if not digits then
  return version
end
local new = ARGV[2]

-- Write the VM first. A full server then refuses a new value before anything has changed. It lets
-- an existing value change, because the end of a job can make the value longer.
if new == '' then
  new = digits
  redis.call('DEL', KEYS[2])
elseif stored or string.find(flags, 't') then
  new = digits .. new
  force_set(KEYS[2], new)
else
  new = digits .. new
  redis.call('SET', KEYS[2], new)
end
redis.call('SET', KEYS[1], counter)
if number ~= ARGV[3] then
  -- A fail-over has lost a settle. Restore the number, so that older commits stay rejected.
  redis.call('SET', KEYS[3], ARGV[3] .. string.sub(author, #number + 1), 'KEEPTTL')
end

if secrets then
  -- Omit a large value, which would pile up at a slow subscriber. The subscriber reads it instead.
  if #new > 65536 then
    new = digits
  end
  local message = string.format('%d:', #KEYS[2]) .. KEYS[2] .. new
  for i = 5, #KEYS do
    local channel, suffix = string.match(KEYS[i], '^(.*)%.(%d+)$')
    -- pcall: the commit has been applied, so a failed wake-up (only a hint) must not report an error.
    redis.pcall(ARGV[5] or 'PUBLISH', channel, suffix .. ':' .. secrets[i] .. ':' .. message)
  end
end
if epoch and string.find(flags, 'r') then
  redis.pcall('SET', KEYS[4], epoch_text(epoch))
  return {'made', version, epoch.id, epoch.replicas}
end
return version
