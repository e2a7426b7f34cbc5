-- Returns the next version from the counter at `key`, or an error reply for the caller to return.
-- This file is prepended to each script that writes a VM.
--
-- The clock (microseconds since 1970) keeps versions increasing after the counter is lost. The
-- counter keeps them increasing after the clock is set back. Lua numbers are exact only below 2^53,
-- so a larger counter is rejected.
local function next_version(key)
  local version = microseconds()
  local last = redis.call('GET', key)
  if last then
    if not string.match(last, '^%d+$') or tonumber(last) >= 2^53 then
      return redis.error_reply('DAMAGED the version counter is not a number below 2^53: ' .. key)
    end
    version = math.max(version, tonumber(last) + 1)
  end
  return version
end

