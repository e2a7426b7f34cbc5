-- Settle a session: increase its settle number, so that commits sent earlier are rejected.
--
--   KEYS  the session
--   ARGV  the settle number as known to the client
--
-- Returns the new number, or 0 if the session has ended, which also rejects its commits.
-- Idempotent: if the stored number is already larger, it is returned unchanged.

local session = redis.call('GET', KEYS[1])
if not session then
  return 0
end
local number, rest = string.match(session, '^(%d+)(:.*)$')
if tonumber(number) > tonumber(ARGV[1]) then
  return tonumber(number)
end
force_set(KEYS[1], string.format('%.0f', ARGV[1] + 1) .. rest, 'KEEPTTL')
return tonumber(ARGV[1]) + 1
