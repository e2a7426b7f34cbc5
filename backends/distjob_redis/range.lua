-- Compare-and-set one value in a range.
--
--   KEYS  the version counter, the ranges, the author's session, the epoch, the format
--   ARGV  1 to 3: as in commit.lua
--         4: "r" if the commit must be replicated
--         5: the start of the value's member in the sorted set; see layout.py
--         6: the highest layout number that the author has seen
--
-- The replies are those of commit.lua.

local author = redis.call('GET', KEYS[3])
local layout = string.match(redis.call('GET', KEYS[5]) or '', '^%d+') or ARGV[6]
-- After a fail-over has lowered the stage, other clients would not look for the author's values.
if not author or tonumber(layout) < tonumber(ARGV[6]) then
  return {0}
end
local number = string.match(author, '^%d+')
if tonumber(number) > tonumber(ARGV[3]) then
  return {-1, tonumber(number)}
end

local start = ARGV[5]
local member = redis.call('ZRANGE', KEYS[2], '[' .. start, '(' .. start .. '\255', 'BYLEX')[1]
local stored = member and string.sub(member, #start + 1) or false
if string.match(stored or '0:', '^(%d+):') ~= ARGV[1] then
  return stored
end

local epoch, refusal
if ARGV[4] == 'r' then
  epoch, refusal = load_epoch(KEYS[4], 1000 * string.match(author, '^%d+:%w*:(%d+):'), false)
  if refusal then
    return refusal
  end
end
local version, digits, counter = next_version(KEYS[1])
if not digits then
  return version
end

-- The first ZREM removes nothing. It fails before any change if the user lacks the permission, and
-- it lets a full server change an existing value; see full.lua.
if member then
  redis.call('ZREM', KEYS[2], '')
end
if ARGV[2] ~= '' then
  redis.call('ZADD', KEYS[2], 0, start .. digits .. ARGV[2])
end
if member then
  redis.call('ZREM', KEYS[2], member)
end
force_set(KEYS[1], counter)
if number ~= ARGV[3] then -- a fail-over has lost a settle
  redis.call('SET', KEYS[3], ARGV[3] .. string.sub(author, #number + 1), 'KEEPTTL')
end
if epoch then
  redis.call('SET', KEYS[4], epoch_text(epoch))
  return {'made', version, epoch.id, epoch.replicas}
end
return version
