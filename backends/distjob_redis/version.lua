-- Returns the next version from the counter at `key`, as a number and as text. If the counter is
-- damaged, returns only an error reply for the caller to return.
-- This file is prepended to each script that writes a VM.
--
-- The clock (microseconds since 1970) keeps versions increasing after the counter is lost. The
-- counter keeps them increasing after the clock is set back. Lua numbers are exact only below 2^53,
-- so a larger counter is rejected.
local function next_version(key)
  local now = microseconds()
  local last = redis.call('GET', key)
  if last then
    last = string.find(last, '^%d+$') and tonumber(last)
    if not last or last >= 2^53 then
      return redis.error_reply('DAMAGED the version counter is not a number below 2^53: ' .. key)
    elseif last >= now then
      return last + 1, string.format('%.0f', last + 1)
    end
  end
  return now, time[1] .. string.sub('00000', #time[2]) .. time[2] -- faster than string.format
end

