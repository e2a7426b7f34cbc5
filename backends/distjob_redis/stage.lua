-- Write a shard's format and mark its version counter with the stage, atomically; see migration.py.
--
--   KEYS  the format, the version counter, the ranges
--   ARGV  1: the format to write if there is none. Existing data decides on its stage.
--         2: "next" to write it also over the layout that precedes it
--         3: the replication id that the server must have for that, or ""
--
-- Returns the stored format.

local FIRST = 2 -- the layout of the first stage
local stored, counter = redis.call('GET', KEYS[1]), redis.pcall('GET', KEYS[2]) or ''
local proposed, proposed_options = string.match(ARGV[1], '^(%d+)(.*)$')
local number, options = string.match(stored or ARGV[1], '^(%d+)(.*)$')
if not number then
  return stored
end
number = tonumber(number)
local lock, last = string.match(counter.err or counter, '^(v*)(%d*)$')
local stage = lock and #lock or 0

if not stored then
  -- GET fails for a sorted set, and every ACL user may send it.
  if stage == 0 and redis.pcall('GET', KEYS[3]) then
    stage = 1
  end
  if stage > 0 or counter ~= '' then
    number = math.min(number, FIRST)
  end
elseif ARGV[2] == 'next' and number == proposed - 1 then
  if ARGV[3] == '' or string.find(redis.call('INFO', 'replication'), 'master_replid:' .. ARGV[3], 1, true) then
    number, options = number + 1, proposed_options
  end
end
stage = math.max(stage, number - FIRST)
if number >= FIRST then
  number = FIRST + stage
end

-- A damaged counter is left as it is: it already fails every commit.
if lock and #lock < stage then
  redis.call('SET', KEYS[2], string.rep('v', stage) .. (last == '' and 0 or last))
end
if stored ~= number .. options then
  redis.call('SET', KEYS[1], number .. options)
end
return number .. options
