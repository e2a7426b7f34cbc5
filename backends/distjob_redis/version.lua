-- The next version, by the counter at this key; or an error to be answered. Stands before each script
-- that writes a VM.
--
-- Microseconds since 1970 keep versions rising when the counter was lost with everything else;
-- the counter keeps them rising when the clock was set back. Both are exact in a double, which is
-- why a counter beyond that is refused.
local function next_version(key)
  local version = microseconds()
  local last = redis.call('GET', key)
  if last then
    if not string.match(last, '^%d+$') or tonumber(last) >= 2^53 then
      return redis.error_reply('DAMAGED the version counter is no number below 2^53: ' .. key)
    end
    version = math.max(version, tonumber(last) + 1)
  end
  return version
end

