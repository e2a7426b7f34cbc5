-- Returns the next version from the counter at `key`, as a number and as text, and the counter's
-- new value. If the counter is damaged, returns only an error reply for the caller to return.
-- This file is prepended to each script that writes a value.
--
-- The clock (microseconds since 1970) keeps versions increasing after the counter is lost. The
-- counter keeps them increasing after the clock is set back. Lua numbers are exact only below 2^53,
-- so a larger counter is rejected. Each leading "v" is a step of the stage; see migration.py.
local function next_version(key)
  local now = microseconds()
  local lock, last = '', redis.call('GET', key)
  if last then
    lock, last = string.match(last, '^(v*)(%d+)$')
    last = last and tonumber(last)
    if not last or last >= 2^53 then
      return redis.error_reply('DAMAGED the version counter is not a number below 2^53: ' .. key)
    elseif last >= now then
      local digits = string.format('%.0f', last + 1)
      return last + 1, digits, lock .. digits
    end
  end
  local digits = time[1] .. string.sub('00000', #time[2]) .. time[2] -- faster than string.format
  return now, digits, lock .. digits
end

